"""The command `quota`: shows the quota of a member, or sets it for all members while they run."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

import click

from esker.ctl.client import CallError
from esker.ctl.options import BAD_ARGUMENTS, Command, client, fail
from esker.ctl.output import Field, emit, header_fields, numbered
from esker.node.runtime.sizes import human_bytes

_SIZE = re.compile(r"(?P<number>\d{1,18}(\.\d{1,9})?) ?(?P<unit>([kmgt]i?)?b?)", re.ASCII | re.I)
_POWERS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_NOT_FOUND = 404
NO_QUOTA = (1 << 63) - 1
"""The answer of a member that was started with `--quota-backend-bytes=-1`."""


@click.command("quota", cls=Command)
@click.argument("size", default="")
@click.option("--reset", is_flag=True, help="let each member use its --quota-backend-bytes again")
def quota(size: str, reset: bool) -> None:
    """Show the quota of the database, or set it for all members: quota 4GiB.

    The members accept the new quota at once, and keep it after a restart.
    """
    body: dict[str, object] = {}
    if reset and size:
        fail("--reset needs no size", BAD_ARGUMENTS)
    if reset:
        body = {"action": "RESET"}
    elif size:
        body = {"action": "SET", "quota": str(bytes_of(size))}
    caller = client(table=False)
    try:
        answer = caller.call("maintenance/quota", body)
    except CallError as error:
        if error.status != _NOT_FOUND:
            raise
        fail("only esker can do this. For etcd, restart each member with --quota-backend-bytes")
    emit(simple=[_line(answer)], json=lambda: numbered(answer), fields=_fields(answer))


def bytes_of(size: str) -> int:
    """Return the number of bytes that `size` names, or end the command.

    >>> bytes_of("4GiB"), bytes_of("4G"), bytes_of("4GB"), bytes_of("1.5 MiB"), bytes_of("7000000")
    (4294967296, 4294967296, 4000000000, 1572864, 7000000)
    """
    found = _SIZE.fullmatch(size.strip())
    if found is None:
        fail(f"{size!r} is not a size such as 4GiB, 500MB or 4294967296", BAD_ARGUMENTS)
    unit = found["unit"].lower()
    base = 1000 if re.fullmatch("[kmgt]b", unit) else 1024
    return int(Decimal(found["number"]) * base ** _POWERS[unit[:1].replace("b", "")])


def explanation(facts: Mapping[str, str]) -> str:
    """Return a sentence about a full database, from the facts beside the error of a refused
    write.
    """
    sizes = {name: human_bytes(int(value)) for name, value in facts.items() if value.isdecimal()}
    text = f"{sizes['in_use']} of the quota of {sizes['quota']} are in use"
    if "reclaimable" in sizes:
        text += f", of which a compaction frees {sizes['reclaimable']}"
    if prefix := facts.get("largest_prefix"):
        text += f". The largest prefix is {prefix} with {sizes['largest_prefix_bytes']}"
    return text + ". See `eskerctl space` and `eskerctl space recover`."


def _line(answer: Mapping[str, Any]) -> str:
    size = int(answer.get("quota", 0))
    source = (
        "for all members"
        if answer.get("replicated")
        else "from --quota-backend-bytes of the member that answered"
    )
    amount = "no quota" if size == NO_QUOTA else f"{size} bytes ({human_bytes(size)})"
    return f"{amount}, {source}"


def _fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    yield "Quota", int(answer.get("quota", 0))
    yield "Replicated", bool(answer.get("replicated", False))
