"""Analyses a database in a process of its own. A running member starts it, see
`node/space_reports.py`.

    python -m esker.node.space PATH PREFIX        the prefix is written in hexadecimal digits

The output has lines of JSON: first some numbers, which are the progress in percent, and then the
report. An error is a line on stderr.
"""

from __future__ import annotations

import os
import sys

import msgspec

from esker.node.space.analysis import analyse
from esker.node.space.report_json import json_of
from esker.node.space.source import SourceError

NICE = 10
"""The member and the other programs of the machine go first. With SCHED_IDLE instead, an analysis
of a few seconds would take minutes on a busy machine.
"""


def main(path: str, prefix: str) -> int:
    os.nice(NICE)
    shown = 0

    def show(done: int, total: int) -> None:
        nonlocal shown
        percent = 100 * done // max(1, total)
        if percent > shown:
            shown = percent
            print(percent, flush=True)

    try:
        report = analyse(path, bytes.fromhex(prefix), show)
    except SourceError as error:
        print(error, file=sys.stderr)
        return 1
    print(msgspec.json.encode(json_of(report)).decode(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
