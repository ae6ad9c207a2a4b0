"""Who is doing what: the figures of `eskerctl top`, and the log of slow and sensitive calls.

    a call ends ──► observer ─┬─► call_log       if it was slow, a range delete, or administrative
                              └─► node.traffic   only while somebody is running `top`

A member observes only the calls of its own clients. Nothing here is replicated.
"""
