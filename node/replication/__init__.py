"""The path through the Raft log: admission, proposals, read indexes, and the replica."""
