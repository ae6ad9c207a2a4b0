"""Measures every feature through every interface, beside etcd 3.7 or aetcd, sorted by the gap.

    ETCD_BIN=DIRECTORY python -m tests.bench [PATTERN] [OPTIONS]

PATTERN is a regular expression that selects rows by name; one that matches nothing lists them.
DIRECTORY has `etcd`, `etcdctl`, `etcdutl`, and `benchmark` from etcd's `tools` folder. The client's
rows need `pip install aetcd`.

Every run gets a new cluster on loopback, and the two sides take turns. A figure is the median of
its rounds. The ratio is the rival's figure divided by esker's, so above 1, esker is better.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import sys
import tempfile
from collections import defaultdict
from math import inf
from pathlib import Path
from statistics import median

from esker.node.runtime.build import build_name
from tests.bench import clients, commands, grpc_api, json_api, kubernetes, operations  # noqa: F401
from tests.bench.rig import ROWS, Rig, Row
from tests.cluster.etcd_programs import NO_REFERENCE, REFERENCE

Line = tuple[float, str]
"""A ratio, and its line of the table."""


def measure(row: Row, size: int, rounds: int, *, alone: bool) -> list[Line]:
    sides = ["esker", row.rival] if row.rival and not alone else ["esker"]
    values: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        for side in sides[:: -1 if number % 2 else 1]:
            with tempfile.TemporaryDirectory() as folder, Rig(Path(folder), side) as rig:
                row.run(rig, size)
            for figure, value in rig.figures.items():
                values[figure][side].append(value)
    lines = []
    for figure, by_side in values.items():
        own, ratio, compared = median(by_side["esker"]), inf, " | "
        if by_side[row.rival] and own:
            other = median(by_side[row.rival])
            ratio = other / own
            compared = f"{row.rival} {shown(other)} | {ratio:.2f}"
        lines.append((ratio, f"| {row.name.format(size)} | {figure} | {shown(own)} | {compared} |"))
    return lines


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
    if not (options.alone or REFERENCE.etcd):
        parser.error(f"{NO_REFERENCE}; to measure only esker, add --alone")
    rows = [each for each in ROWS if re.search(options.pattern, each.name)]
    if not rows:
        parser.error("no row matches. The rows are:\n" + "\n".join(each.name for each in ROWS))
    lines: list[Line] = []
    for row in rows:
        for size in [options.size] if options.size else row.sizes[: 1 if options.usual else None]:
            lines += (new := measure(row, size, options.rounds, alone=options.alone))
            print(*(text for _, text in new), sep="\n", file=sys.stderr, flush=True)
    machine = f"Python {platform.python_version()}, {os.cpu_count()} {platform.machine()} cores"
    print(f"\nesker, {build_name()}; {machine}; rounds: {options.rounds}\n")
    print("| workload | figure | esker | rival | ratio |\n| --- | --- | --- | --- | --- |")
    print(*(text for _, text in sorted(lines)), sep="\n")


if __name__ == "__main__":
    main()
