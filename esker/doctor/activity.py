"""Takes one measurement for `top`: from esker's members, or else from a watch on all keys."""

from __future__ import annotations

import time
from contextlib import suppress

import msgspec

from esker.client import BlockingClient, Unavailable, Unimplemented, op, rpcs
from esker.node.traffic.counting import Cell, Traffic
from esker.node.traffic.keys import prefix_of
from esker.node.traffic.report import WINDOW_SECONDS, Report
from esker.protocol.messages import RangeRequest, WatchCreateRequest, WatchRequest


def measure(client: BlockingClient) -> Report:
    """Take about WINDOW_SECONDS, on top of the client's timeout. Raises the client's errors."""
    timeout = client.settings.timeout
    patient = client.with_options(timeout=timeout and timeout + WINDOW_SECONDS)
    try:
        return msgspec.json.decode(patient.call(rpcs.TOP).report, type=Report)
    except Unimplemented:
        return _measure_writes(client)


def _measure_writes(client: BlockingClient) -> Report:
    """Each measurement has its own watch, so one that cannot keep up leaves no backlog in etcd. It
    sees the first writes of the window, and the revision at the end tells how many there were.
    """
    traffic, first, seen = Traffic(), 0, 0
    request = WatchRequest(WatchCreateRequest(*op.key_range("", prefix=True)))
    with client.open(rpcs.WATCH, request) as stream, suppress(TimeoutError):
        began = time.monotonic()
        while (left := began + WINDOW_SECONDS - time.monotonic()) > 0:
            response = stream.receive(left)
            if response is None:
                raise Unavailable("the member ended the watch")
            if response.created:
                first = seen = response.revision
            for _, pair, _ in response.events:
                prefix, size = prefix_of(pair.key), len(pair.key) + len(pair.value)
                cell = traffic.cell(None, "", prefix)
                cell.calls += 1
                cell.written += size
                traffic.sample(prefix, pair.value, Cell(calls=1, written=size))
                seen = pair.mod_revision
    last = client.call(rpcs.RANGE, RangeRequest(b"\0", serializable=True, count_only=True)).revision
    share = (seen - first) / (last - first) if first < seen < last else 1
    report = traffic.report((time.monotonic() - began) * share)
    return msgspec.structs.replace(report, source="watch", sampled=share < 0.9)
