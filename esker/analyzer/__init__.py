"""Explains what fills a database, using only the history that it already contains.

The store keeps every revision of every key until it is compacted, so the rows show which keys were
written how often and with which values. Nothing needs to be tracked on the write path.

    rows  >  changes  >  per-key histories  >  prefix tree, causes       >  report
           changes.py       history.py         prefixes.py, causes.py     report.py

A **change** is one put or delete of one key. A key's **history** aggregates its changes. A
**cause** is a pattern in the histories that explains growth, such as a key that is repeatedly
rewritten with the same value.

`source.py` opens a database and `analysis.py` feeds its rows through the pipeline. The pipeline
modules are pure and independent of the server, so they also work on etcd's databases.
"""
