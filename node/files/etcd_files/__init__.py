"""Converts snapshots between etcd and esker, so a cluster can migrate either way with its history.

`rows` translates the rows, and `convert` reads and writes the files. etcd's file format is in
`esker.bbolt`. `directory` reads a whole data directory with its `wal`, and `replay` applies the
entries that the database lacks.
"""
