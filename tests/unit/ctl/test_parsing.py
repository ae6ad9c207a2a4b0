"""Flags in front of the command, and the help pages."""

from __future__ import annotations

import subprocess
import sys

import click
import pytest

from esker.ctl.__main__ import cli, run
from esker.ctl.parsing import command_first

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


def test_get_loads_no_other_command() -> None:
    code = "import sys; from esker.ctl.__main__ import run; run(['get']); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = done.stdout.split()
    assert [name for name in loaded if ".commands." in name] == ["esker.ctl.commands.kv"]
    assert not {"rich", "lmdb", "aiohttp"} & set(loaded)
