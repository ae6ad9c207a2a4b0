"""The objects of a stream are freed when it ends, without the garbage collector.

The collector looks at older objects so seldom (`node/runtime/interpreter.py`) that the remains of
some hundred thousand streams would pile up before.
"""

from __future__ import annotations

import gc
from typing import Any

import pytest

from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watcher import ResponseQueue
from esker.node.api import messages as m
from esker.node.server.grpc.call import GrpcCall
from esker.node.server.grpc.connection import GrpcConnection
from esker.node.server.streams import Stream
from esker.node.services.lease import KeepAliveStream
from esker.node.services.watch import WatchSession
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import PUT, PUT_PATH, WATCH_PATH, Wire, begin, call, data

PARTS = (
    GrpcCall,
    GrpcConnection,
    Stream,
    KeepAliveStream,
    WatchSession,
    WatchStream,
    ResponseQueue,
)


def parts() -> list[str]:
    return [type(each).__name__ for each in gc.get_objects() if isinstance(each, PARTS)]


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("more", [{}, {"Connection": "close"}], ids=["open", "last"])
@pytest.mark.parametrize(
    ("path", "message"), [("/watch", {"create_request": {}}), ("/lease/keepalive", {"ID": 1})]
)
async def test_an_ended_stream_leaves_no_garbage(path: str, message: Any, more: Any) -> None:
    before = parts()
    async with LoneMember() as member:
        await member.ask("/kv/put", {"key": "YQ=="})
        status, response = await member.ask(path, message, **more)
        assert status == 200 and "result" in response
    assert parts() == before


@pytest.mark.usefixtures("no_collector")
async def test_grpc_calls_leave_no_garbage() -> None:
    before = parts()
    member = LoneMember()
    member.driver.confirms = False
    wire = Wire(member)
    create = m.WatchRequest(create_request=m.WatchCreateRequest(b"a"))
    wire.send(begin(1, WATCH_PATH), data(1, create), call(3, PUT_PATH, PUT))
    wire.send(call(5, PUT_PATH, b"\0"), begin(7, PUT_PATH, flags=1), begin(9, PUT_PATH))
    wire.send(call(11, "etcdserverpb.KV/Range", m.RangeRequest(b"a"), grpc_timeout="1S"))
    await wire.read()
    wire.sweep(2)
    wire.protocol.connection_lost(None)
    wire.transport.protocol = None
    await wire.read()
    assert parts() == before
