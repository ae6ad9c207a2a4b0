"""Explains what fills a database, using only the history that it already contains.

The store keeps every revision of every key until it is compacted, so the rows show which keys were
written how often and with which values. Nothing needs to be tracked on the write path.

    first pass     every row ──► per-key counters ──────────────┬─► prefix tree ──┐
                   changes.py    history.py                     │   prefixes.py   ├─► report
    second pass    the last revisions of some keys ──► groups ──┴─► findings ─────┘   report.py
                   samples.py                          groups.py    causes.py       verdict.py

Sizes and counts come from the counters, and are exact. What the values mean comes from the samples:
which fields change and who changes them (`rewrites.py`), and who owns an object (`kubernetes.py`).

A **group** is a set of keys that belong together and behave alike. Each large group gets one
**finding**, and the findings together account for the whole file. The rules that give them are in
`piles.py` (live data) and `churn.py` (history). The **verdict** says whether anything needs doing.
`growth.py` compares two states, and `owners.py` adds up Kubernetes resources and namespaces.

`source.py` opens a database and `analysis.py` runs the passes. The other modules are pure and
independent of the server, so they also work on etcd's databases.
"""
