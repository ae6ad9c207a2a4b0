"""A rejected write says why the database is full, over JSON and over gRPC."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.protobuf import any_pb2, descriptor_pb2, descriptor_pool, message_factory

from esker.mvcc.backend import BackendSize
from esker.node.space import diagnosis as space_diagnosis
from esker.node.space.diagnosis import SpaceDiagnosis, findings
from esker.protocol.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    PutRequest,
)
from tests.protobuf_messages import google
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.waiting import turns

EXCEEDED = "etcdserver: mvcc: database space exceeded"
QUOTA = 3 << 20


def part(prefix: str, size: int, *parts: dict[str, Any]) -> dict[str, Any]:
    return {"prefix": prefix, "size": size, "parts": list(parts)}


REPORT = {
    "verdict": {"text": "Urgent."},
    "findings": [{"text": "Jobs pile up.", "normal": False}],
    "compaction_frees": 1 << 20,
    "tree": part(
        "",
        100,
        part("/a/", 30, part("/a/b/", 30)),
        part("/jobs/", 70 << 20, part("/jobs/old/", 40 << 20), part("/jobs/new/", 30 << 20)),
    ),
}
FOUND = {
    "verdict": "Urgent.",
    "reclaimable": str(1 << 20),
    "largest_prefix": "/jobs/old/",
    "largest_prefix_bytes": str(40 << 20),
}


class Reports:
    """Returns REPORT for each analysis."""

    def __init__(self) -> None:
        self.calls = 0

    async def report(self, _prefix: bytes, *, progress: bool, fresh: bool) -> tuple[int, bytes]:
        assert fresh and not progress
        self.calls += 1
        return 100, json.dumps(REPORT).encode()


class Full:
    """A member whose database is full. `explain` lets it look at its alarms."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(space_diagnosis, "CHECK_SECONDS", 0)
        monkeypatch.setattr(space_diagnosis, "REANALYZE_SECONDS", 0)
        self.member = LoneMember(quota_backend_bytes=QUOTA)
        parts = self.member.parts
        size = BackendSize(QUOTA, QUOTA)
        monkeypatch.setattr(parts.replica.backend, "size", lambda: size)
        self.reports = Reports()
        explanation = parts.space_diagnosis
        monkeypatch.setattr(explanation, "reports", self.reports)
        monkeypatch.setattr(explanation, "database", parts.replica.backend)
        self.explanation: SpaceDiagnosis = explanation

    async def set_alarm(self, action: AlarmAction) -> None:
        await self.member.change(AlarmRequest(action, MEMBER, AlarmType.NOSPACE))

    async def explain(self) -> None:
        running = asyncio.create_task(self.explanation.run())
        await turns(20)
        running.cancel()
        await asyncio.wait([running])


@pytest.fixture
async def full(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Full]:
    full = Full(monkeypatch)
    await full.member.start()
    yield full
    await full.member.stop()


async def details(full: Full) -> Any:
    status, response = await full.member.ask("/kv/put", {"key": "YQ=="})
    assert (status, response["message"], response["error"]) == (429, EXCEEDED, EXCEEDED)
    (detail,) = response["details"]
    assert detail["@type"] == "type.googleapis.com/google.rpc.ErrorInfo"
    assert (detail["reason"], detail["domain"]) == ("DATABASE_SPACE_EXCEEDED", "esker")
    return detail["metadata"]


async def test_sizes_come_immediately_and_the_rest_after_the_analysis(full: Full) -> None:
    sizes = {"quota": str(QUOTA), "in_use": str(QUOTA)}
    assert await details(full) == sizes
    await full.set_alarm(AlarmAction.ACTIVATE)
    await full.explain()
    assert await details(full) == sizes | FOUND | {"raised_by": f"{MEMBER:x}"}


async def test_sizes_are_left_out_if_an_operator_raised_the_alarm(full: Full) -> None:
    """The response is then the same as etcd's."""
    request = AlarmRequest(AlarmAction.ACTIVATE, MEMBER, AlarmType.NOSPACE)
    await full.member.parts.consensus.ask(request, None)
    _, response = await full.member.ask("/kv/put", {"key": "YQ=="})
    assert response["message"] == EXCEEDED and "details" not in response


async def test_figures_from_before_a_compaction_are_dropped(
    full: Full, caplog: pytest.LogCaptureFixture
) -> None:
    await full.set_alarm(AlarmAction.ACTIVATE)
    await full.explain()
    full.member.parts.replica.store.finished_compact_rev = 1
    assert "reclaimable" not in full.explanation.facts()
    await full.explain()
    assert "reclaimable" in full.explanation.facts()
    assert full.reports.calls == 2
    assert sum("NOSPACE alarm blocks writes" in line for line in caplog.messages) == 1


async def test_prefix_is_hidden_while_authentication_is_enabled(full: Full) -> None:
    await full.set_alarm(AlarmAction.ACTIVATE)
    await full.explain()
    assert "largest_prefix" in full.explanation.facts()
    full.member.parts.access.store.enabled = True  # type: ignore[misc]
    assert "largest_prefix" not in full.explanation.facts()


def test_a_prefix_is_named_instead_of_a_part_that_has_less_than_half() -> None:
    tree = part("", 100, part("/a/", 60, part("/a/1/", 20), part("/a/2/", 20), part("/a/3/", 20)))
    assert findings(REPORT | {"tree": tree})["largest_prefix"] == "/a/"


@pytest.mark.parametrize("root", ["", "/"])
def test_the_largest_prefix_is_named_even_if_it_has_less_than_half(root: str) -> None:
    tree = part(root, 100, part("/a/", 30), part("/b/", 40), part("/c/", 30))
    found = findings(REPORT | {"tree": tree})
    assert (found["largest_prefix"], found["largest_prefix_bytes"]) == ("/b/", "40")


def rpc_messages() -> tuple[Any, Any]:
    """The classes of google.rpc.Status and google.rpc.ErrorInfo, as Google defines them."""
    file = descriptor_pb2.FileDescriptorProto(name="rpc.proto", package="google.rpc")
    file.syntax = "proto3"
    file.dependency.append("google/protobuf/any.proto")
    status = file.message_type.add(name="Status")
    status.field.add(name="code", number=1, label=1, type=5)
    status.field.add(name="message", number=2, label=1, type=9)
    status.field.add(name="details", number=3, label=3, type=11, type_name=".google.protobuf.Any")
    info = file.message_type.add(name="ErrorInfo")
    info.field.add(name="reason", number=1, label=1, type=9)
    info.field.add(name="domain", number=2, label=1, type=9)
    entries = ".google.rpc.ErrorInfo.MetadataEntry"
    info.field.add(name="metadata", number=3, label=3, type=11, type_name=entries)
    entry = info.nested_type.add(name="MetadataEntry")
    entry.options.map_entry = True
    entry.field.add(name="key", number=1, label=1, type=9)
    entry.field.add(name="value", number=2, label=1, type=9)
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(any_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(file)
    names = ("google.rpc.Status", "google.rpc.ErrorInfo")
    found = [message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in names]
    return found[0], found[1]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_grpc_client_gets_standard_error_details(full: Full) -> None:
    await full.set_alarm(AlarmAction.ACTIVATE)
    await full.explain()
    async with grpc.aio.insecure_channel("{}:{}".format(*full.member.address)) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await put(google(PutRequest)(key=b"a").SerializeToString(), timeout=5)
    error = caught.value
    assert (error.code(), error.details()) == (grpc.StatusCode.RESOURCE_EXHAUSTED, EXCEEDED)
    trailers = dict(error.trailing_metadata() or ())
    status_class, info_class = rpc_messages()
    status = status_class.FromString(trailers["grpc-status-details-bin"])
    assert (status.code, status.message) == (8, EXCEEDED)
    (detail,) = status.details
    info = info_class()
    assert detail.Unpack(info)
    assert (info.reason, info.domain) == ("DATABASE_SPACE_EXCEEDED", "esker")
    assert dict(info.metadata) == full.explanation.facts()
