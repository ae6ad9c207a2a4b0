"""Generates docs/metrics.md from a running member's metrics.

`python -m tests.docs.metrics_page` prints the page.
"""

from __future__ import annotations

import re
from http.client import HTTPConnection

from esker.testing import Cluster, Member

FAMILY = re.compile(r"# HELP (\S+) (.*)\n# TYPE \S+ (\w+)")

PAGE = """\
# Metrics

<!-- `python -m tests.docs.metrics_page` prints this page. -->
<!-- cluster: 1 -->

Each member serves Prometheus metrics at `/metrics`. They have etcd's names, so dashboards and
alerts written for etcd work unchanged. Only those that start with `esker_` are new.

```console
$ curl -s http://127.0.0.1:2379/metrics | grep ^etcd_server_has_leader
etcd_server_has_leader 1
```

| metric | type | description |
| --- | --- | --- |"""


def page(member: Member) -> str:
    """Return the page in Markdown."""
    connection = HTTPConnection(member.host, member.port)
    connection.request("GET", "/metrics")
    text = connection.getresponse().read().decode()
    connection.close()
    families = sorted(FAMILY.findall(text))
    rows = [f"| `{name}` | {kind} | {meaning} |" for name, meaning, kind in families]
    return "\n".join([PAGE, *rows]) + "\n"


if __name__ == "__main__":
    with Cluster() as cluster:
        print(page(cluster[0]), end="")
