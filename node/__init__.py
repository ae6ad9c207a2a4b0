"""A cluster member: connects `raft` and `mvcc` to clients, the disk and its peers.

Start with `member`, which wires the other packages together. ARCHITECTURE.md follows a request
through them.
"""
