"""Measures every feature through every interface, beside etcd 3.7 or another rival.

    ETCD_BIN=DIRECTORY python -m tests.bench [PATTERN] [OPTIONS]

PATTERN is a regular expression that selects rows by name; one that matches nothing lists them.
DIRECTORY has `etcd`, `etcdctl`, `etcdutl`, and `benchmark` from etcd's `tools` folder.
The rows of the API server and the switch need KUBE_APISERVER. The client's rows need
`pip install aetcd`, and those of the recipes `pip install kazoo`, Java, and ZooKeeper from Debian
or at ZOOKEEPER_JAR. Those of the jobs need Redis on the PATH or at REDIS_SERVER, PostgreSQL's
programs in POSTGRES_BIN, and `pip install arq celery 'pgqueuer[asyncpg]' 'django<6' django-tasks-db
'psycopg[binary]'`, and then `pip install -U redis`, because Celery needs a later one than arq does.

Every run gets a new cluster on loopback, and the two sides take turns. A figure is the median of
its rounds. In parentheses is the rival's figure divided by esker's, so above 1, esker is better.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from math import inf
from pathlib import Path
from statistics import median
from typing import NamedTuple

from esker.node.runtime.build import build_name
from tests.bench import (  # noqa: F401
    api_server,
    clients,
    commands,
    grpc_api,
    jobs,
    json_api,
    kubernetes,
    lone_write,
    operations,
    recipes,
    switch,
)
from tests.bench.rig import ROWS, Rig, Row
from tests.cluster.etcd_programs import NO_REFERENCE, REFERENCE


class Figure(NamedTuple):
    own: float
    ratio: float = inf
    """Infinite without a rival."""

    def __str__(self) -> str:
        return shown(self.own) + ("" if self.ratio == inf else f" ({self.ratio:.2f})")


Results = dict[int, dict[str, Figure]]
"""A row's figures, by size and name."""


def measure(row: Row, size: int, rounds: int, *, alone: bool) -> dict[str, Figure]:
    sides = ["esker", row.rival] if row.rival and not alone else ["esker"]
    values: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        for side in sides[:: -1 if number % 2 else 1]:
            with tempfile.TemporaryDirectory() as folder, Rig(Path(folder), side) as rig:
                row.run(rig, size)
            for name, value in rig.figures.items():
                values[name][side].append(value)
    figures = {}
    for name, by_side in values.items():
        own, other = median(by_side["esker"]), by_side[row.rival]
        figures[name] = Figure(own, median(other) / own if other and own else inf)
    return figures


def follows_the_time(name: str, figures: dict[str, Figure]) -> bool:
    """Whether this is a CPU time whose ratio ties with that of the elapsed time."""
    time = figures.get(name.replace("CPU", "time")) if name.startswith("CPU") else None
    return time is not None and 0.8 <= figures[name].ratio / time.ratio <= 1.25


def blocks(row: Row, results: Results) -> Iterator[tuple[float, str]]:
    """Yield a row's lines of the table with their lowest ratio, for two sizes at a time."""
    sizes = list(results)
    while sizes:
        pair, sizes = sizes[-2:], sizes[:-2]
        columns = [results[size] for size in pair]
        lowest = min(figure.ratio for column in columns for figure in column.values())
        title = re.sub(r"\{.*?\}", lambda field, pair=pair: either(field[0], pair), row.name)
        lines = []
        for name in columns[0]:
            if not all(follows_the_time(name, column) for column in columns):
                workload = ["", ""] if lines else [title, row.rival if lowest < inf else ""]
                cells = [*workload, name, *(str(column.get(name, "")) for column in columns), ""]
                lines.append("|" + "".join(f" {cell} |" if cell else " |" for cell in cells[:5]))
        yield lowest, "\n".join(lines)


def either(field: str, sizes: list[int]) -> str:
    return " or ".join(map(field.format, sizes))


def table(measured: list[tuple[Row, Results]]) -> str:
    body = sorted(block for row, results in measured for block in blocks(row, results))
    head = "| workload | rival | figure | first size | second size |\n" + "| --- " * 5 + "|"
    return "\n".join([head, *(text for _, text in body)])


def shown(value: float) -> str:
    return f"{float(f'{value:.3g}'):,g}" if value < 1000 else f"{float(f'{value:.3g}'):,.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m tests.bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("pattern", nargs="?", default="")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each side (3)")
    parser.add_argument("--usual", action="store_true", help="only the first size of each row")
    parser.add_argument("--size", type=int, help="this size instead")
    parser.add_argument("--alone", action="store_true", help="measure only esker")
    options = parser.parse_args()
    rows = [each for each in ROWS if re.search(options.pattern, each.name)]
    if not rows:
        parser.error("no row matches. The rows are:\n" + "\n".join(each.name for each in ROWS))
    if any(each.rival.startswith("etcd") for each in rows) and not (
        options.alone or REFERENCE.etcd
    ):
        parser.error(f"{NO_REFERENCE}; to measure only esker, add --alone")
    measured = []
    for row in rows:
        results: Results = {}
        for size in [options.size] if options.size else row.sizes[: 1 if options.usual else None]:
            results[size] = measure(row, size, options.rounds, alone=options.alone)
            for name, figure in results[size].items():
                print(f"{row.name.format(size)}: {name}: {figure}", file=sys.stderr, flush=True)
        measured.append((row, results))
    machine = f"Python {platform.python_version()}, {os.cpu_count()} {platform.machine()} cores"
    print(f"\nesker, {build_name()}; {machine}; rounds: {options.rounds}\n")
    print(table(measured))


if __name__ == "__main__":
    main()
