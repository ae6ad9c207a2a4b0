"""The web console outside a member: `eskerctl ui`, and the page of `eskerctl space -w html`.

    browser ──► server.py ──► cluster.py     a running etcd or esker, with eskerctl's credentials
                          └─► snapshot.py    a file, read-only

The console's files are a member's (`node/web/static`). A source answers the RPCs that they
call, and stands in for those that only an esker member has. `page.py` packs the same files into
one document.
"""
