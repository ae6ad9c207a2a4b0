"""Takes one measurement for `top`: from esker's members, or else from a watch on all keys."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from typing import Any

import msgspec

from esker.ctl.client import CallError, Client, Unreachable, b64, unb64
from esker.ctl.errors import UNIMPLEMENTED
from esker.node.activity.keys import prefix_of
from esker.node.activity.report import WINDOW_SECONDS, Report
from esker.node.activity.traffic import Cell, Traffic

_ALL_KEYS = {"key": b64(b"\0"), "range_end": b64(b"\0")}


def measure(client: Client) -> Report:
    """Take about WINDOW_SECONDS, on top of the command timeout. Raises CallError."""
    timeout = client.settings.command_seconds
    patient = client.with_settings(command_seconds=timeout and timeout + WINDOW_SECONDS)
    try:
        return msgspec.convert(patient.call("maintenance/top", {})["report"], Report)
    except CallError as error:
        if error.code != UNIMPLEMENTED:
            raise
    return _measure_writes(client)


def _measure_writes(client: Client) -> Report:
    """Each measurement has its own watch, so one that cannot keep up leaves no backlog in etcd. It
    sees the first writes of the window, and the revision at the end tells how many there were.
    """
    traffic, responses = Traffic(), _watch(client)
    first = seen = int(next(responses)["header"]["revision"])
    began = time.monotonic()
    for response in responses:
        for event in response.get("events", []):
            key, value = unb64(event["kv"]["key"]), unb64(event["kv"].get("value", ""))
            prefix, size = prefix_of(key), len(key) + len(value)
            cell = traffic.cell(None, "", prefix)
            cell.calls += 1
            cell.written += size
            traffic.sample(prefix, value, Cell(calls=1, written=size))
            seen = int(event["kv"]["mod_revision"])
    probe = {"key": b64(b"\0"), "serializable": True, "count_only": True}
    last = int(client.call("kv/range", probe)["header"]["revision"])
    share = (seen - first) / (last - first) if first < seen < last else 1
    report = traffic.report((time.monotonic() - began) * share)
    return msgspec.structs.replace(report, source="watch", sampled=share < 0.9)


def _watch(client: Client) -> Iterator[Any]:
    """Yield the response that creates the watch, and then all others for WINDOW_SECONDS."""
    request = {"create_request": _ALL_KEYS}
    with client.open("watch", [request], None, client.settings.command_seconds) as stream:
        until = time.monotonic() + WINDOW_SECONDS
        timer = threading.Timer(WINDOW_SECONDS + 0.01, stream.abort)
        timer.daemon = True
        timer.start()
        try:
            for response in stream:
                if response.get("canceled"):
                    reason = response.get("cancel_reason") or "the watch was canceled"
                    raise CallError(reason.rpartition("desc = ")[2])
                yield response
                if time.monotonic() >= until:
                    return
        except Unreachable:
            if time.monotonic() < until:
                raise
        finally:
            timer.cancel()
