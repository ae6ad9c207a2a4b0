"""Converts snapshots between etcd and esker, in both directions. So a cluster can move from etcd to
esker with its whole history, and back.

`rows.py` translates the rows, and `convert.py` reads and writes the files. `esker/bbolt` knows the
format of etcd's files.
"""
