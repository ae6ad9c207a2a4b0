"""`quota`: show and change the database quota and the quotas of prefixes."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from itertools import chain

import click

from esker.client import BlockingClient, PermissionDenied, Unimplemented, rpcs
from esker.ctl.options import BAD_ARGUMENTS, fail, new_client, parse_size
from esker.ctl.output import Field, as_json, emit, header_fields
from esker.ctl.parsing import Command, Group
from esker.ctl.progress import TERMINAL
from esker.objects.units import human_bytes
from esker.protocol.messages import QuotaAction, QuotaRequest, QuotaResponse
from esker.protocol.quota_messages import PrefixQuotaRequest, PrefixQuotaResponse, PrefixUsage
from esker.protocol.quota_sizes import NO_QUOTA_BYTES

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
            if "--reset" in args:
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
        _show(_database_quota(client, QuotaRequest(QuotaAction.RESET)), [])
    else:
        _show(_database_quota(client, QuotaRequest()), _visible_prefixes(client))


@click.command(cls=Command)
@click.argument("size")
@_RESET
@click.pass_context
def _resize(ctx: click.Context, size: str, reset: bool) -> None:
    """Set the database quota of all members."""
    if reset or (ctx.parent is not None and ctx.parent.params["reset"]):
        fail("--reset does not take a size", BAD_ARGUMENTS)
    request = QuotaRequest(QuotaAction.SET, parse_size(size))
    _show(_database_quota(new_client(table=False), request), [])


@quota.command("set")
@click.argument("prefix")
@click.argument("size")
@click.option("--keys", type=click.IntRange(0, 2**63 - 1), help="limit the number of keys; 0: none")
def set_prefix(prefix: str, size: str, keys: int | None) -> None:
    """Limit the live data under a prefix: quota set /registry/events/ 500MB.

    Writes that would exceed the limit are rejected. Deletes, shrinking writes and all other keys
    are unaffected. Without --keys, the prefix keeps its limit on keys, if it has one.
    """
    max_bytes = parse_size(size)
    if not prefix:
        fail("the prefix is empty; to limit the whole database, use `quota SIZE`", BAD_ARGUMENTS)
    if prefix.endswith("*"):
        fail(f"a prefix is not a pattern; remove the * from {prefix!r}", BAD_ARGUMENTS)
    if 0 < max_bytes < _UNITLESS_MIN and size.strip()[-1].isdigit():
        fail(f"{size!r} needs a unit, as in {max_bytes}MB or {max_bytes}B", BAD_ARGUMENTS)
    client, name = new_client(), os.fsencode(prefix)
    if keys is None:
        earlier = _prefix_quotas(client, PrefixQuotaRequest()).prefixes
        keys = next((each.max_keys for each in earlier if each.prefix == name), 0)
    request = PrefixQuotaRequest(QuotaAction.SET, name, max_bytes, keys)
    response = _prefix_quotas(client, request)
    with TERMINAL.waiting(f"Counting the keys under {prefix}"):
        while any(each.prefix == name and each.counting for each in response.prefixes):
            time.sleep(_POLL_SECONDS)
            response = _prefix_quotas(client, PrefixQuotaRequest())
    own = [each for each in response.prefixes if each.prefix == name]
    emit(
        simple=_prefix_lines(own),
        json=lambda: {"prefixes": []} | as_json(response),
        fields=chain(header_fields(response), _prefix_fields(own)),
        table=(_TITLES, map(_prefix_row, own)),
    )


@quota.command("remove")
@click.argument("prefix")
def remove_prefix(prefix: str) -> None:
    """Remove a prefix's quota. Its keys are kept."""
    request = PrefixQuotaRequest(QuotaAction.RESET, os.fsencode(prefix))
    response = _prefix_quotas(new_client(table=False), request)
    emit(
        simple=[f"Removed the quota of {prefix}"],
        json=lambda: {"prefixes": []} | as_json(response),
        fields=header_fields(response),
    )


def _database_quota(client: BlockingClient, request: QuotaRequest) -> QuotaResponse:
    try:
        return client.call(rpcs.QUOTA, request)
    except Unimplemented:
        fail("only esker supports this. For etcd, restart each member with --quota-backend-bytes")


def _prefix_quotas(client: BlockingClient, request: PrefixQuotaRequest) -> PrefixQuotaResponse:
    try:
        return client.call(rpcs.PREFIX_QUOTA, request)
    except Unimplemented:
        fail("this server has no prefix quotas; only esker supports them")


def _visible_prefixes(client: BlockingClient) -> Sequence[PrefixUsage]:
    """Return the prefix quotas; none if the user is not root or the member is too old for them."""
    try:
        return client.call(rpcs.PREFIX_QUOTA).prefixes
    except PermissionDenied:
        click.echo("Only root can list the prefix quotas.", err=True)
        return []
    except Unimplemented:
        return []


def _show(response: QuotaResponse, prefixes: Sequence[PrefixUsage]) -> None:
    listed = {"prefixes": list(map(as_json, prefixes))} if prefixes else {}
    own = ("Quota", response.quota), ("Replicated", response.replicated)
    emit(
        simple=[_line(response), *_prefix_lines(prefixes)],
        json=lambda: as_json(response) | listed,
        fields=chain(header_fields(response), own, _prefix_fields(prefixes)),
        table=(_TITLES, map(_prefix_row, prefixes)),
    )


def _line(response: QuotaResponse) -> str:
    size = response.quota
    source = (
        "for all members" if response.replicated else "from this member's --quota-backend-bytes"
    )
    if response.lowered:
        source = "lowered to fit this member's `ulimit -v` or LimitAS="
    amount = "no quota" if size == NO_QUOTA_BYTES else f"{size} bytes ({human_bytes(size)})"
    return f"{amount}, {source}"


def _prefix_row(usage: PrefixUsage) -> tuple[str, ...]:
    """Return the cells under `_TITLES`."""
    used, keys = usage.used_bytes, usage.used_keys
    max_bytes, max_keys = usage.max_bytes, usage.max_keys
    percent = max(100 * used // max_bytes, 100 * keys // max_keys if max_keys else 0)
    state = "over quota" if used > max_bytes or 0 < max_keys < keys else f"{percent}% full"
    return (
        usage.prefix.decode(),
        human_bytes(used),
        human_bytes(max_bytes),
        f"{keys:,}",
        f"{max_keys:,}" if max_keys else "",
        "still counting" if usage.counting else state,
    )


def _prefix_lines(prefixes: Sequence[PrefixUsage]) -> Iterator[str]:
    for prefix, used, max_bytes, keys, max_keys, state in map(_prefix_row, prefixes):
        count = f"{keys} of {max_keys}" if max_keys else keys
        noun = "key" if (max_keys or keys) == "1" else "keys"
        yield f"{prefix}: {used} of {max_bytes}, {count} {noun}, {state}"


def _prefix_fields(prefixes: Sequence[PrefixUsage]) -> Iterator[Field]:
    for usage in prefixes:
        yield "Prefix", usage.prefix
        yield "MaxBytes", usage.max_bytes
        yield "MaxKeys", usage.max_keys
        yield "UsedBytes", usage.used_bytes
        yield "UsedKeys", usage.used_keys
        yield "Counting", usage.counting
