"""Explains what fills a database, from the history that the database itself contains.

A store keeps every old revision of every key until a compaction deletes it. So the rows of a
database show which keys were written how often, and with which values. Nothing has to be counted
while clients write.

    rows  >  changes  >  histories of keys  >  tree of prefixes, causes  >  report
           changes.py       history.py           prefixes.py, causes.py    report.py

A **change** is one put or one delete of one key. The **history** of a key is the sum of its
changes. A **cause** is a pattern in these histories that explains why the database grows, for
example a key that is written again and again with the same value.

`source.py` opens a database, and `analysis.py` leads its rows through the modules in the drawing.
These modules are pure: they get rows and return results. They use nothing of the server, so they
also work on a database that belongs to etcd.
"""
