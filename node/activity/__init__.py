"""Who is doing what: the figures of `eskerctl top`, the log of calls, and the audit log.

    a call ends ──► observer ─┬─► call_log       if it was slow, a range delete, or administrative
                              ├─► audit          every write and administrative call, to audit_file
                              └─► node.traffic   only while somebody is running `top`
    a write is applied ──► audit_changes         the keys of every revision, to audit_file

A member observes only the calls of its own clients. Nothing here is replicated.
"""
