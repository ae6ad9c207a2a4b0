"""The write-ahead log (WAL): segment files, their format, replay, and received snapshots.

A member persists its term, vote and entries here before sending any message that depends on them.
"""
