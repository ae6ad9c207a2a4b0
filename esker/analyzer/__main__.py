"""Analyses a database in a process of its own. A running member starts it, see
`node/space/reports.py`.

    python -m esker.analyzer PATH PREFIX        a prefix of keys, in hexadecimal digits

The output has lines of JSON: first some numbers, which are the progress in percent, and then the
report. An error is a line on stderr.
"""

from __future__ import annotations

import os
import resource
import sys
import time

import msgspec

from esker.analyzer.analysis import analyse
from esker.analyzer.report_json import json_of
from esker.analyzer.source import SourceError

PAUSE_SECONDS = 0.002
"""The pause after some rows, if another process needs this core. It is 20 times as long as the
work between two pauses. A low priority does not help: once the analysis runs, it keeps its core for
milliseconds, and the slowest puts take twice as long.
"""


class Pacer:
    """Prints the progress, and lets the member and its clients go first.

    - `_switches`: how often this process had to leave its core to another process.
    """

    def __init__(self) -> None:
        self._percent = self._switches = 0

    def advance(self, done: int, total: int) -> None:
        percent = 100 * done // max(1, total)
        if percent > self._percent:
            self._percent = percent
            print(percent, flush=True)
        os.sched_yield()
        switches = resource.getrusage(resource.RUSAGE_SELF).ru_nivcsw
        if switches != self._switches:
            self._switches = switches
            time.sleep(PAUSE_SECONDS)


def main(path: str, prefix: str) -> int:
    try:
        report = analyse(path, bytes.fromhex(prefix), Pacer().advance)
    except SourceError as error:
        print(error, file=sys.stderr)
        return 1
    print(msgspec.json.encode(json_of(report)).decode(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
