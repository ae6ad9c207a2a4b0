"""Puts keys back to an earlier revision while the cluster runs.

    history or backup ──┐
        (source.py)     ├──► plan.py ──► preview, confirmation ──► writer.py ──► guarded txns
    current keys ───────┘                     (in eskerctl)

An undo is a series of ordinary writes through the public API, so it works on etcd too. It keeps no
state of its own: a second run compares again and finds what is left to do.
"""
