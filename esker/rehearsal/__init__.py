"""`esker rehearse`: predicts the switch of a member from etcd, while etcd serves.

It changes nothing in etcd's cluster or directories. The verdicts come from the code that a starting
member runs: `node.config`, `node.storage.adoption` and `node.identity.decide`.

    command     its arguments, and the report
    checks      the steps, in order
    verdicts    those on flags and certificates
    live        what is asked of the running etcd, and the copy of its files
    peers       whether the members could reach each other under esker
    trial       adopts the copy, and runs a member on it
"""
