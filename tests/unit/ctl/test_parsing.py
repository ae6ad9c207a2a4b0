"""Flags in front of the command, the help pages, and the syntax of transactions."""

from __future__ import annotations

import io
import subprocess
import sys
from typing import Any

import click
import pytest

from esker.client.op import Condition
from esker.ctl.cli import cli, run
from esker.ctl.commands.kv import parse_request, txn
from esker.ctl.options import Failure
from esker.ctl.parsing import command_first
from esker.ctl.txn_syntax import parse_compare, unquote
from esker.protocol.messages import (
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
)

REORDERED = [
    ("--data-dir D snapshot restore F", "snapshot restore --data-dir D F"),
    ("--data-dir=D snapshot --name n restore F", "snapshot restore --data-dir=D --name n F"),
    ("--data-dir backup snapshot restore F", "snapshot restore --data-dir backup F"),
    ("--name snapshot snapshot restore F", "snapshot restore --name snapshot F"),
    ("--name put snapshot restore F", "snapshot restore --name put F"),
    ("--skip-hash-check snapshot restore F", "snapshot restore --skip-hash-check F"),
    ("--prefix get put", "get --prefix put"),
    ("--prefix del get", "del --prefix get"),
    ("--prefix get del", "get --prefix del"),
    ("--prefix=false --limit 3 get a", "get --prefix=false --limit 3 a"),
    ("--user get -wjson put a b", "put --user get -wjson a b"),
    ("endpoint --cluster status", "endpoint status --cluster"),
    ("--from F space", "space --from F"),
    ("space --from recover", "space --from recover"),
    ("space --from F explain K", "space explain --from F K"),
    ("--prefix watch a -- env --null", "watch --prefix a -- env --null"),
    ("--typo x snapshot restore F", "snapshot restore --typo x F"),
    ("-h", "-h"),
]


@pytest.mark.parametrize(("given", "read"), REORDERED)
def test_flags_move_behind_the_command(given: str, read: str) -> None:
    context = click.Context(cli, **cli.context_settings)
    assert command_first(context, cli, given.split()) == read.split()


def test_a_flag_that_the_command_lacks_is_not_ignored(capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise this would compact the live cluster, although the user has named a file."""
    assert run(["space", "--from", "old.db", "recover", "--yes"]) == 1
    assert "--from" in capsys.readouterr().err


def test_help_lists_own_options_first(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshot", "restore", "--help"]) == 0
    own, shared = capsys.readouterr().out.split("Global options:")
    assert "--data-dir" in own and "--endpoints" not in own
    assert "--endpoints" in shared and "--data-dir" not in shared


@pytest.mark.parametrize(("argument", "modules"), [("get", ["kv"]), ("--help", [])])
def test_a_command_loads_little_else(argument: str, modules: list[str]) -> None:
    code = f"import sys, esker.ctl.cli as m; m.run(['{argument}']); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = done.stdout.split()
    assert [name.rpartition(".")[2] for name in loaded if ".commands." in name] == modules
    unwanted = {"rich", "lmdb", "aiohttp", "esker.objects.values", "esker.node.config"}
    assert not {*unwanted, "esker.client.recipes", "http.client"} & set(loaded)


# -- the input of `eskerctl txn`


UNQUOTED = [
    ("plain", b"plain"),
    (r"a\n\t\"\\", b'a\n\t"\\'),
    (r"\x00\xff", b"\x00\xff"),
    (r"\101", b"A"),
    (r"\u20ac", "€".encode()),
    ("grün", "grün".encode()),
]


@pytest.mark.parametrize(("text", "data"), UNQUOTED)
def test_unquote(text: str, data: bytes) -> None:
    assert unquote(text) == data


COMPARES: list[tuple[str, dict[str, Any]]] = [
    ('value("k") = "v"', {"target": "VALUE", "result": "EQUAL", "value": b"v"}),
    ('val("k") != "a\\"b"', {"target": "VALUE", "result": "NOT_EQUAL", "value": b'a"b'}),
    ('mod("k") > "0"', {"target": "MOD", "result": "GREATER", "mod_revision": 0}),
    ('m("k") < "7"', {"target": "MOD", "result": "LESS", "mod_revision": 7}),
    ('create("k") = "1"', {"target": "CREATE", "result": "EQUAL", "create_revision": 1}),
    ('c("k")="1"', {"target": "CREATE", "result": "EQUAL", "create_revision": 1}),
    ('  version( "k" ) = "2" ', {"target": "VERSION", "result": "EQUAL", "version": 2}),
    ('lease("k") = "1f"', {"target": "LEASE", "result": "EQUAL", "lease": 31}),
]


@pytest.mark.parametrize(("line", "expected"), COMPARES)
def test_compare(line: str, expected: dict[str, Any]) -> None:
    named = {
        "target": CompareTarget[expected["target"]],
        "result": CompareResult[expected["result"]],
    }
    assert parse_compare(line) == Condition(key=b"k", **(expected | named))


BAD = [
    ("xx", "malformed comparison: xx"),
    ('size("k") = "1"', 'malformed comparison: size("k") = "1" (unknown target size)'),
    ('mod("k") >= "1"', 'malformed comparison: mod("k") >= "1"'),
    ('mod("k") = "x"', 'invalid txn compare request: mod("k") = "x"'),
]


@pytest.mark.parametrize(("line", "message"), BAD)
def test_bad_compare(line: str, message: str) -> None:
    with pytest.raises(Failure) as caught:
        parse_compare(line)
    assert (caught.value.message, caught.value.exit_code) == (message, 3)


def request(line: str) -> object:
    with click.Context(txn):
        return parse_request(line)


def test_requests() -> None:
    assert request("put \"my key\" 'a b' --lease=1f") == PutRequest(b"my key", b"a b", 31)
    assert request("get k --prefix --limit 3") == RangeRequest(b"k", b"l", limit=3)
    assert request("del a b --range --prev-kv") == DeleteRangeRequest(b"a", b"b", prev_kv=True)


def test_a_person_must_confirm_that_two_keys_are_a_range(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO("n\ny\n")
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    with pytest.raises(Failure, match="pass --range"):
        request("del a z")
    assert request("del a z") == DeleteRangeRequest(b"a", b"z")


@pytest.mark.parametrize("line", ["", "touch k", "put", "put k", "get", "del a b c"])
def test_bad_requests(line: str) -> None:
    with pytest.raises(Failure):
        request(line)
