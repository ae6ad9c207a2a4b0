"""`quota`: show and change the database quota and the quotas of prefixes."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Mapping
from decimal import Decimal
from itertools import chain
from typing import Any

import click

from esker.ctl.client import CallError, Client, b64, unb64
from esker.ctl.errors import PERMISSION_DENIED, UNIMPLEMENTED
from esker.ctl.options import BAD_ARGUMENTS, Command, Group, fail, new_client
from esker.ctl.output import Field, emit, header_fields, with_numbers
from esker.ctl.progress import waiting
from esker.node.runtime.sizes import NO_QUOTA_BYTES, human_bytes

_SIZE = re.compile(r"(?P<number>\d{1,18}(\.\d{1,9})?) ?(?P<unit>([kmgt]i?)?b?)", re.ASCII | re.I)
_METRIC = re.compile(rb"^etcd_server_quota_backend_bytes (\S+)", re.MULTILINE)
_POWERS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_POLL_SECONDS = 0.2
_UNITLESS_MIN = 1000
"""A smaller prefix quota that has no unit is probably a mistake."""
_TITLES = ("PREFIX", "USED", "QUOTA", "KEYS", "MAX KEYS", "STATE")
_RESET = click.option("--reset", is_flag=True, help="revert to each member's --quota-backend-bytes")


class _QuotaGroup(Group):
    """Treats an argument that is not a subcommand as the size in `quota SIZE`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if self.get_command(ctx, args[0]) is not None:
            if ctx.params["reset"]:
                fail("--reset is for the database quota; use `quota remove PREFIX`", BAD_ARGUMENTS)
            return super().resolve_command(ctx, args)
        if args[0] in ("list", "ls", "get", "show"):
            fail("to list the quotas, run `quota` without arguments", BAD_ARGUMENTS)
        if args[0].startswith("/") or args[0] in ("add", "rm", "del", "delete"):
            fail(
                "for a prefix, use `quota set PREFIX SIZE` or `quota remove PREFIX`", BAD_ARGUMENTS
            )
        return "SIZE", _resize, ["--", *args] if args[0].startswith("-") else args


@click.group(
    "quota", cls=_QuotaGroup, invoke_without_command=True, subcommand_metavar="[SIZE | COMMAND]"
)
@_RESET
@click.pass_context
def quota(ctx: click.Context, reset: bool) -> None:
    """Show the quotas and their usage, or set the database quota: quota 4GiB.

    A new quota applies to all members, takes effect immediately and survives restarts.
    """
    if ctx.invoked_subcommand is not None:
        return
    client = new_client(table=not reset)
    if reset:
        _show(_database_quota(client, {"action": "RESET"}), [])
    else:
        _show(_database_quota(client, {}), _visible_prefixes(client))


@click.command(cls=Command)
@click.argument("size")
@_RESET
@click.pass_context
def _resize(ctx: click.Context, size: str, reset: bool) -> None:
    """Set the database quota of all members."""
    if reset or (ctx.parent is not None and ctx.parent.params["reset"]):
        fail("--reset does not take a size", BAD_ARGUMENTS)
    body = {"action": "SET", "quota": str(parse_size(size))}
    _show(_database_quota(new_client(table=False), body), [])


@quota.command("set")
@click.argument("prefix")
@click.argument("size")
@click.option("--keys", type=click.IntRange(1, 2**63 - 1), help="also limit the number of keys")
def set_prefix(prefix: str, size: str, keys: int | None) -> None:
    """Limit the live data under a prefix: quota set /registry/events/ 500MB.

    Writes that would exceed the limit are rejected. Deletes, shrinking writes and all other keys
    are unaffected. This replaces the prefix's earlier limits, if any.
    """
    max_bytes = parse_size(size)
    if not prefix:
        fail("the prefix is empty; to limit the whole database, use `quota SIZE`", BAD_ARGUMENTS)
    if prefix.endswith("*"):
        fail(f"a prefix is not a pattern; remove the * from {prefix!r}", BAD_ARGUMENTS)
    if 0 < max_bytes < _UNITLESS_MIN and size.strip()[-1].isdigit():
        fail(f"{size!r} needs a unit, as in {max_bytes}MB or {max_bytes}B", BAD_ARGUMENTS)
    client, name = new_client(), b64(os.fsencode(prefix))
    body = {"action": "SET", "prefix": name, "max_bytes": max_bytes, "max_keys": keys or 0}
    response = _prefix_quotas(client, body)
    with waiting(f"Counting the keys under {prefix}"):
        while any(each["prefix"] == name and each.get("counting") for each in response["prefixes"]):
            time.sleep(_POLL_SECONDS)
            response = _prefix_quotas(client, {})
    own = [each for each in response["prefixes"] if each["prefix"] == name]
    emit(
        simple=_prefix_lines(own),
        json=lambda: response,
        fields=chain(header_fields(response), _prefix_fields(own)),
        table=(_TITLES, map(_prefix_row, own)),
    )


@quota.command("remove")
@click.argument("prefix")
def remove_prefix(prefix: str) -> None:
    """Remove a prefix's quota. Its keys are kept."""
    body = {"action": "RESET", "prefix": b64(os.fsencode(prefix))}
    response = _prefix_quotas(new_client(table=False), body)
    emit(
        simple=[f"Removed the quota of {prefix}"],
        json=lambda: response,
        fields=header_fields(response),
    )


def _database_quota(client: Client, body: Mapping[str, object]) -> Any:
    try:
        return client.call("maintenance/quota", body)
    except CallError as error:
        if error.code != UNIMPLEMENTED:
            raise
        fail("only esker supports this. For etcd, restart each member with --quota-backend-bytes")


def _prefix_quotas(client: Client, body: Mapping[str, object]) -> dict[str, Any]:
    try:
        return {"prefixes": [], **with_numbers(client.call("maintenance/quota/prefix", body))}
    except CallError as error:
        if error.code != UNIMPLEMENTED:
            raise
        fail("this server has no prefix quotas; only esker supports them")


def _visible_prefixes(client: Client) -> list[Any]:
    """Return the prefix quotas; none if the user is not root or the member is too old for them."""
    try:
        return list(with_numbers(client.call("maintenance/quota/prefix", {})).get("prefixes", []))
    except CallError as error:
        if error.code == PERMISSION_DENIED:
            click.echo("Only root can list the prefix quotas.", err=True)
        elif error.code != UNIMPLEMENTED:
            raise
        return []


def _show(response: Mapping[str, Any], prefixes: list[Any]) -> None:
    emit(
        simple=[_line(response), *_prefix_lines(prefixes)],
        json=lambda: with_numbers(response) | ({"prefixes": prefixes} if prefixes else {}),
        fields=chain(_fields(response), _prefix_fields(prefixes)),
        table=(_TITLES, map(_prefix_row, prefixes)),
    )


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


def prefix_explanation(facts: Mapping[str, str]) -> str:
    """Describe a full prefix, from the metadata attached to the error."""
    if "max_keys" in facts:
        usage = f"{int(facts['used_keys']):,} of its {int(facts['max_keys']):,} keys"
    else:
        used, limit = (human_bytes(int(facts[name])) for name in ("used_bytes", "max_bytes"))
        usage = f"{used} of its {limit}"
    return (
        f"The write exceeds the quota of the prefix {facts['prefix']}, which uses {usage}."
        " Delete keys there, or raise the limit with `eskerctl quota set`."
    )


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


def _prefix_row(usage: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the cells under `_TITLES`."""
    used, keys = usage.get("used_bytes", 0), usage.get("used_keys", 0)
    max_bytes, max_keys = usage["max_bytes"], usage.get("max_keys", 0)
    percent = max(100 * used // max_bytes, 100 * keys // max_keys if max_keys else 0)
    state = "over quota" if used > max_bytes or 0 < max_keys < keys else f"{percent}% full"
    return (
        unb64(usage["prefix"]).decode(),
        human_bytes(used),
        human_bytes(max_bytes),
        f"{keys:,}",
        f"{max_keys:,}" if max_keys else "",
        "still counting" if usage.get("counting") else state,
    )


def _prefix_lines(prefixes: list[Any]) -> Iterator[str]:
    for prefix, used, max_bytes, keys, max_keys, state in map(_prefix_row, prefixes):
        count = f"{keys} of {max_keys}" if max_keys else keys
        noun = "key" if (max_keys or keys) == "1" else "keys"
        yield f"{prefix}: {used} of {max_bytes}, {count} {noun}, {state}"


def _prefix_fields(prefixes: list[Any]) -> Iterator[Field]:
    for usage in prefixes:
        yield "Prefix", unb64(usage["prefix"])
        yield "MaxBytes", usage["max_bytes"]
        yield "MaxKeys", usage.get("max_keys", 0)
        yield "UsedBytes", usage.get("used_bytes", 0)
        yield "UsedKeys", usage.get("used_keys", 0)
        yield "Counting", usage.get("counting", False)
