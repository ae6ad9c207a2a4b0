"""`quota`: show a member's quota, or change it for all members at runtime."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

import click

from esker.ctl.client import CallError
from esker.ctl.errors import UNIMPLEMENTED
from esker.ctl.options import BAD_ARGUMENTS, Command, fail, new_client
from esker.ctl.output import Field, emit, header_fields, with_numbers
from esker.node.runtime.sizes import NO_QUOTA_BYTES, human_bytes

_SIZE = re.compile(r"(?P<number>\d{1,18}(\.\d{1,9})?) ?(?P<unit>([kmgt]i?)?b?)", re.ASCII | re.I)
_METRIC = re.compile(rb"^etcd_server_quota_backend_bytes (\S+)", re.MULTILINE)
_POWERS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}


@click.command("quota", cls=Command)
@click.argument("size", default="")
@click.option("--reset", is_flag=True, help="revert to each member's --quota-backend-bytes")
def quota(size: str, reset: bool) -> None:
    """Show the database quota, or set it for all members: quota 4GiB.

    A new quota takes effect immediately and survives restarts.
    """
    body: dict[str, object] = {}
    if reset and size:
        fail("--reset does not take a size", BAD_ARGUMENTS)
    if reset:
        body = {"action": "RESET"}
    elif size:
        body = {"action": "SET", "quota": str(parse_size(size))}
    client = new_client(table=False)
    try:
        response = client.call("maintenance/quota", body)
    except CallError as error:
        if error.code != UNIMPLEMENTED:
            raise
        fail("only esker supports this. For etcd, restart each member with --quota-backend-bytes")
    emit(simple=[_line(response)], json=lambda: with_numbers(response), fields=_fields(response))


def parse_size(size: str) -> int:
    """Parse a size into bytes, or fail.

    >>> [parse_size(size) for size in ("4GiB", "4G", "4GB", "1.5 MiB", "7000000")]
    [4294967296, 4294967296, 4000000000, 1572864, 7000000]
    """
    found = _SIZE.fullmatch(size.strip())
    if found is None:
        fail(f"{size!r} is not a size such as 4GiB, 500MB or 4294967296", BAD_ARGUMENTS)
    unit = found["unit"].lower()
    base = 1000 if re.fullmatch("[kmgt]b", unit) else 1024
    return int(Decimal(found["number"]) * base ** _POWERS[unit[:1].replace("b", "")])


def reported_quota(from_status: int, metrics: bytes) -> int:
    """Return the quota in a member's status or else in its /metrics; 0 if it has none."""
    found = _METRIC.search(metrics)
    size = from_status or (int(float(found[1])) if found else 0)
    return size if 0 < size < NO_QUOTA_BYTES else 0


def explanation(facts: Mapping[str, str]) -> str:
    """Describe a full database, from the metadata attached to a NOSPACE error."""
    sizes = {name: human_bytes(int(value)) for name, value in facts.items() if value.isdecimal()}
    text = f"{sizes['in_use']} of the {sizes['quota']} quota is in use"
    if "reclaimable" in sizes:
        text += f", of which compaction would free {sizes['reclaimable']}"
    if prefix := facts.get("largest_prefix"):
        text += f". The largest prefix is {prefix} with {sizes['largest_prefix_bytes']}"
    if members := facts.get("raised_by"):
        text += f". The alarm was raised by member {members}"
    return text + ". See `eskerctl space` and `eskerctl space recover`."


def _line(response: Mapping[str, Any]) -> str:
    size = int(response.get("quota", 0))
    source = (
        "for all members"
        if response.get("replicated")
        else "from this member's --quota-backend-bytes"
    )
    amount = "no quota" if size == NO_QUOTA_BYTES else f"{size} bytes ({human_bytes(size)})"
    return f"{amount}, {source}"


def _fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    yield "Quota", int(response.get("quota", 0))
    yield "Replicated", bool(response.get("replicated", False))
