"""The Raft protocol as a pure state machine. `raw_node.py` is its interface."""
