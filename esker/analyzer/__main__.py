"""Runs the analysis as a subprocess of a member (see `node/space/reports.py`).

    python -m esker.analyzer PATH PREFIX [SETTINGS]

PREFIX is a hex-encoded key prefix, and SETTINGS is `findings.Settings` as JSON.

Prints JSON lines: progress percentages, then the report. Errors go to stderr.
"""

from __future__ import annotations

import os
import resource
import sys
import time

import msgspec

from esker.analyzer.analysis import analyze
from esker.analyzer.findings import Settings
from esker.tool_error import ToolError

PAUSE_SECONDS = 0.002
"""How long to sleep after a batch of rows when the core is contended: 20 times the work per batch.

Lowering the priority does not help. Once scheduled, the analysis holds the core for milliseconds,
which doubles the tail latency of puts.
"""


class Pacer:
    """Prints progress and yields the CPU to the member and its clients.

    - `_switches`: involuntary context switches so far.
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


def main(path: str, prefix: str, settings: str = "{}") -> int:
    known = msgspec.json.decode(settings, type=Settings)
    try:
        report = analyze(path, bytes.fromhex(prefix), Pacer().advance, known)
    except ToolError as error:
        print(error, file=sys.stderr)
        return 1
    print(msgspec.json.encode(report).decode(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
