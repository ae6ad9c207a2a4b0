"""The one place where a member sees every call of its clients end, whatever their protocol."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any, Final

from esker.mvcc.kv import WatchMessage
from esker.mvcc.watch.watch_stream import WatchStream
from esker.node.activity.audit import METHODS, Audit
from esker.node.activity.call_log import Call, CallLog
from esker.node.apply.txn import is_read_only
from esker.node.runtime.histograms import Histogram, Series, doubling
from esker.node.runtime.memory import Account
from esker.node.runtime.scheduler import Scheduler
from esker.node.traffic.counting import Cell, Subject, Traffic
from esker.node.traffic.keys import main_operation, prefix_of, range_prefix
from esker.node.traffic.report import WINDOW_SECONDS, Report
from esker.protocol import messages as m

SAMPLING: Final = 20
SMALL_BYTES: Final = 8 << 10
"""Counting a call adds up to 6 % to its cost. So once a measurement has counted its share of calls
exactly, it counts only one in SAMPLING of the small ones, chosen at random.
"""

_TIMED: Final = frozenset(("KV/Range", "KV/Put", "KV/DeleteRange", "KV/Txn"))
_CLAIMS = (m.LockRequest, m.CampaignRequest, m.LeaderRequest)


class Observer:
    """Passes calls to the logs and, during a measurement, counts them.

    - `traffic`: the measurement in progress. Without one, nothing is counted.
    - `latencies`: those of the reads and writes so far, in buckets from 0.1 ms to 6.5 s.
    - `_durations`: of all unary calls, by (method, whether it failed).
    - `watching`: the connection and the user of each open watch stream.
    - `_waiting`: the callers of `measure`.
    """

    def __init__(
        self, log: CallLog, scheduler: Scheduler, durations: Histogram, audit: Audit | None
    ) -> None:
        self.log = log
        self._audit = audit
        self.traffic: Traffic | None = None
        self.latencies = Series(doubling(0.0001, 17))
        self.watching: dict[WatchStream, tuple[Account, str]] = {}
        self._scheduler = scheduler
        self._durations = durations
        self._waiting: list[asyncio.Future[Report]] = []

    def ended(self, call: Call, result: object, sent_bytes: int, now: float) -> None:
        """Observe a unary call. `result` is its response or its error."""
        log, traffic, seconds = self.log, self.traffic, now - call.arrived
        method, request = call.method, call.request
        if method == "KV/Txn" and request is not None and is_read_only(request):
            method = "KV/ReadonlyTxn"  # It changes nothing, so it is not logged.
        if self._audit is not None and method in METHODS:
            self._audit.record(call, result)
        self._durations.of(method, isinstance(result, Exception)).observe(seconds)
        if call.method in _TIMED:
            self.latencies.observe(seconds)
        if seconds > log.seconds_min or method in log.methods:
            log.consider(call, result, sent_bytes, now)
        if traffic is None:
            return
        if traffic.exact_calls_left or call.size + sent_bytes > SMALL_BYTES:
            _count(traffic, call, result, sent_bytes, 1)
        elif traffic.random() < 1 / SAMPLING:
            _count(traffic, call, result, sent_bytes, SAMPLING)

    # -- streams

    def received(self, stream: Call, request: object) -> None:
        """Count a request on a stream."""
        if self.traffic is not None:
            subject = _subject(request) or stream.method
            self.traffic.cell(stream.account, stream.user, subject).calls += 1

    def sent(self, stream: Call, responses: Sequence[Any], size: int) -> None:
        """Count `size` bytes of responses. A batch of events counts under its first key."""
        if self.traffic is None:
            return
        for response in responses:
            if type(response) is WatchMessage and (notice := response.notice) and notice.events:
                share = size if len(responses) == 1 else min(size, notice.size)
                prefix = prefix_of(notice.events[0].key)
                self.traffic.cell(stream.account, stream.user, prefix).read += share
                size -= share
        if size:
            self.traffic.cell(stream.account, stream.user, stream.method).read += size

    def stream_ended(self, stream: Call, error: Exception | None, now: float) -> None:
        if self._audit is not None and stream.method in METHODS:
            self._audit.record(stream, error)
        if stream.method in self.log.methods:
            self.log.consider(stream, error, 0, now)
        if self.traffic is not None and error is not None:
            self.traffic.cell(stream.account, stream.user, stream.method).errors += 1

    # -- measuring

    async def measure(self) -> Report:
        """Count this member's calls for WINDOW_SECONDS. Concurrent callers share a measurement, so
        that its cost does not grow with the number of people who are looking.
        """
        loop = asyncio.get_running_loop()
        if not self._waiting:
            self.traffic = Traffic()
            steps = self._finish(self.traffic, loop.time())
            loop.call_later(WINDOW_SECONDS, self._scheduler.run_steps, None, steps)
        finished: asyncio.Future[Report] = loop.create_future()
        self._waiting.append(finished)
        return await finished

    def _finish(self, traffic: Traffic, began: float) -> Iterator[None]:
        self.traffic, seconds = None, asyncio.get_running_loop().time() - began
        for stream, (account, user) in list(self.watching.items()):
            for key, range_end, lag in stream.lags():
                traffic.add_watcher(account, user, range_prefix(key, range_end), lag)
                yield
        report = traffic.report(max(seconds, WINDOW_SECONDS))
        waiting, self._waiting = self._waiting, []
        for finished in waiting:
            if not finished.cancelled():
                finished.set_result(report)


def _count(traffic: Traffic, call: Call, result: object, sent_bytes: int, weight: int) -> None:
    """Count a call as `weight` calls like it."""
    if call.method == "Maintenance/Top":
        return
    if traffic.exact_calls_left:
        traffic.exact_calls_left -= 1
    request, failed = call.request, isinstance(result, Exception)
    if type(request) is m.TxnRequest:
        request = main_operation(request)
    if type(request) is m.PutRequest:
        prefix = prefix_of(request.key)
        cell = traffic.cell(call.account, call.user, prefix)
        cell.written += weight * call.size
        put = Cell(calls=weight, written=weight * call.size, errors=weight if failed else 0)
        traffic.sample(prefix, request.value, put)
    else:
        cell = traffic.cell(call.account, call.user, _subject(request) or call.method)
        if type(request) is m.DeleteRangeRequest:
            cell.written += weight * call.size
    cell.calls += weight
    cell.read += weight * sent_bytes
    if failed:
        cell.errors += weight


def _subject(request: Any) -> Subject:
    """Return the prefix that a request other than a put counts under, or "" if it has no key."""
    if type(request) is m.WatchRequest:
        request = request.create_request
    if type(request) in (m.RangeRequest, m.DeleteRangeRequest, m.WatchCreateRequest):
        return range_prefix(request.key, request.range_end)
    return prefix_of(request.name + b"/") if type(request) in _CLAIMS else ""
