"""The page about all metrics, docs/metrics.md, from the answer of a running member.
`python -m tests.docs.metrics_page` prints it.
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

Each member serves its metrics at `/metrics`, in the format of Prometheus. They have the names of
etcd's metrics, so dashboards and alerts for etcd work. Counters only grow, a gauge has the present
value, and a histogram counts durations. Only esker has the metric that begins with `esker_`.

```console
$ curl -s http://127.0.0.1:2379/metrics | grep ^etcd_server_has_leader
etcd_server_has_leader 1.0
```

| metric | kind | meaning |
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
