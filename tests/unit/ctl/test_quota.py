"""`eskerctl quota`: size parsing and output."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from unittest.mock import Mock

import pytest

from esker.client.errors import error_of
from esker.ctl.__main__ import run
from esker.ctl.commands.quota import parse_size
from tests.unit.ctl.fake_cluster import respond_with

Captured = pytest.CaptureFixture[str]
HEADER = {"cluster_id": "7", "member_id": "9", "revision": "3", "raft_term": "2"}


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Mapping[str, Any]]:
    """Record the requests. The response echoes the requested quota, or reports the flag's."""
    bodies: list[Mapping[str, Any]] = []

    def call(path: str, body: Mapping[str, Any], _endpoint: str) -> Any:
        if path == "maintenance/quota/prefix" and not body:
            return {"header": HEADER}
        assert path == "maintenance/quota"
        bodies.append(body)
        replicated = {"replicated": True} if "quota" in body else {}
        return {"header": HEADER, "quota": body.get("quota", "2147483648"), **replicated}

    respond_with(monkeypatch, call)
    return bodies


@pytest.mark.parametrize(
    ("line", "body", "printed"),
    [
        ("quota", {}, "2147483648 bytes (2.1 GB), from this member's"),
        ("quota 64MiB", {"action": "SET", "quota": "67108864"}, "(67 MB), for all members"),
        ("quota --reset -w fields", {"action": "RESET"}, '"Quota" : 2147483648'),
        ("quota 5MB -w json", {"action": "SET", "quota": "5000000"}, '"replicated":true'),
    ],
)
def test_output(
    requests: list[Mapping[str, Any]], capsys: Captured, line: str, body: object, printed: str
) -> None:
    assert run(line.split()) == 0
    assert requests == [body]
    assert printed in capsys.readouterr().out


@pytest.mark.parametrize(
    ("size", "count"),
    [
        ("4294967296", 4 << 30),
        ("4g", 4 << 30),
        ("4GiB", 4 << 30),
        ("4 GB", 4 * 10**9),
        ("0.5T", 1 << 39),
        ("100b", 100),
        ("999999999999999999", 10**18 - 1),
    ],
)
def test_sizes(size: str, count: int) -> None:
    assert parse_size(size) == count


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["much"], "'much' is not a size such as 4GiB, 500MB or 4294967296"),
        (["4PB"], "'4PB' is not a size such as 4GiB, 500MB or 4294967296"),
        (["1e9"], "'1e9' is not a size such as 4GiB, 500MB or 4294967296"),
        (["4,5GB"], "'4,5GB' is not a size such as 4GiB, 500MB or 4294967296"),
        (["--", "-1"], "'-1' is not a size such as 4GiB, 500MB or 4294967296"),
        (["4GB", "--reset"], "--reset does not take a size"),
        (["--reset", "4GB"], "--reset does not take a size"),
        (["list"], "to list the quotas, run `quota` without arguments"),
        (["/a/", "5MB"], "for a prefix, use `quota set PREFIX SIZE` or `quota remove PREFIX`"),
        (["set", "/a/", "lots"], "'lots' is not a size such as 4GiB, 500MB or 4294967296"),
        (["set", "/a/", "500"], "'500' needs a unit, as in 500MB or 500B"),
        (["set", "/a/*", "1MB"], "a prefix is not a pattern; remove the * from '/a/*'"),
        (["set", "", "1MB"], "the prefix is empty; to limit the whole database, use `quota SIZE`"),
        (["4GB", "-w", "table"], "table not supported as output format"),
    ],
)
def test_bad_input_is_rejected_before_anything_changes(
    requests: list[Mapping[str, Any]], capsys: Captured, arguments: list[str], complaint: str
) -> None:
    assert run(["quota", *arguments]) != 0
    assert requests == []
    assert capsys.readouterr().err == f"Error: {complaint}\n"


def test_etcd_lacks_the_quota_rpc(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    def call(*_: object) -> Any:
        raise error_of(12, "unknown method Quota")

    respond_with(monkeypatch, call)
    assert run(["quota", "4GB"]) == 1
    assert "restart each member with --quota-backend-bytes" in capsys.readouterr().err


def test_a_rejected_put_is_explained(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    facts = {"quota": "4000000", "in_use": "4100000", "reclaimable": "3000000"}
    facts |= {"verdict": "Urgent.", "largest_prefix": "/jobs/", "largest_prefix_bytes": "3500000"}
    error = error_of(8, "etcdserver: mvcc: database space exceeded", facts)
    respond_with(monkeypatch, Mock(side_effect=error))
    assert run(["put", "a", "b"]) == 1
    assert re.search(r"exceeded\n.*4.1 MB.*4.0 MB.*3.0 MB.*/jobs/.*3.5 MB", capsys.readouterr().err)


@pytest.mark.parametrize(("flags", "keys"), [([], "5"), (["--keys=9"], "9"), (["--keys=0"], None)])
def test_a_new_size_keeps_the_limit_on_keys(
    flags: list[str], keys: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    bodies = []

    def call(_path: str, body: Mapping[str, Any], _endpoint: str) -> Any:
        bodies.append(body)
        return {"prefixes": [{"prefix": "YQ==", "max_bytes": "1000", "max_keys": "5"}]}

    respond_with(monkeypatch, call)
    assert run(["quota", "set", "a", "1MB", *flags]) == 0
    assert bodies[-1].get("max_keys") == keys
