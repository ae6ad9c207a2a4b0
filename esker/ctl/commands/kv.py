"""`put`, `get`, `del`, `txn` and `compaction`.

The `*_request` functions build a request from a command's arguments; `txn` reuses them.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import click

from esker.client import op, rpcs
from esker.ctl.options import (
    ARGS,
    BACKUP,
    BAD_ARGUMENTS,
    BAD_FEATURE,
    BAD_INPUT,
    ERROR,
    FROM_KEY,
    PREFIX,
    PREV_KV,
    MomentType,
    confirm,
    fail,
    key_range,
    new_client,
    new_key_client,
    parse_int,
    takes,
    write_format,
)
from esker.ctl.parsing import Command
from esker.ctl.progress import TERMINAL
from esker.ctl.txn_syntax import parse_compare, read_section, split_arguments
from esker.ctl.views.kv import show
from esker.objects.quoting import quoted
from esker.protocol import messages as m
from esker.protocol.kv import SortOrder, SortTarget
from esker.snapshots.reporter import SILENT

ORDERS = {"": SortOrder.NONE, "ASCEND": SortOrder.ASCEND, "DESCEND": SortOrder.DESCEND}
TARGETS = {
    "": SortTarget.KEY,
    "CREATE": SortTarget.CREATE,
    "KEY": SortTarget.KEY,
    "MODIFY": SortTarget.MOD,
    "VALUE": SortTarget.VALUE,
    "VERSION": SortTarget.VERSION,
}


def _range(command: str, args: Sequence[str], prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    if prefix and from_key:
        message = "`--prefix` and `--from-key` cannot be set at the same time, choose one"
        fail(message, BAD_ARGUMENTS)
    if not 1 <= len(args) <= 2:
        message = (
            f"{command} command needs one argument as key and an optional argument as range_end"
        )
        fail(message, BAD_ARGUMENTS)
    if len(args) == 2 and (prefix or from_key):
        message = (
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set"
        )
        fail(message, BAD_ARGUMENTS)
    return key_range(args, prefix=prefix, from_key=from_key)


@click.command("put", cls=Command)
@ARGS
@click.option("--lease", default="0", help="lease ID (hexadecimal) to attach to the key")
@PREV_KV
@click.option("--ignore-value", is_flag=True, help="keep the key's value")
@click.option("--ignore-lease", is_flag=True, help="keep the key's lease")
def put(**options: Any) -> None:
    """Write a key: put <key> <value>. Without <value>, the value is read from standard input."""
    request = put_request(**options)
    show(new_key_client(table=False).call(rpcs.PUT, request))


def put_request(
    *,
    args: Sequence[str],
    lease: str,
    prev_kv: bool,
    ignore_value: bool,
    ignore_lease: bool,
    stdin: bool = True,
) -> m.PutRequest:
    """Build a put request. If `stdin` is true, a missing value is read from standard input."""
    if ignore_value and len(args) > 1:
        fail("put command needs only 1 argument when 'ignore-value' is set", BAD_ARGUMENTS)
    if not 1 <= len(args) <= 2:
        fail("put command needs 1 argument and input from stdin or 2 arguments", BAD_ARGUMENTS)
    value = os.fsencode(args[1]) if len(args) == 2 else b""
    if len(args) == 1 and not ignore_value:
        readable = stdin and sys.stdin is not None and not sys.stdin.isatty()
        value = sys.stdin.buffer.read() if readable else b""
        if not value:
            fail("put command needs 1 argument and input from stdin or 2 arguments", BAD_ARGUMENTS)
    lease_id = parse_int(lease, "bad lease ID ({}), expecting ID in Hex", base=16)
    return m.PutRequest(os.fsencode(args[0]), value, lease_id, prev_kv, ignore_value, ignore_lease)


@click.command("get", cls=Command)
@ARGS
@PREFIX
@FROM_KEY
@click.option("--consistency", default="l", help="l: linearizable, s: serializable")
@click.option("--order", default="", help="ASCEND or DESCEND")
@click.option("--sort-by", default="", help="CREATE, KEY, MODIFY, VALUE or VERSION")
@click.option("--limit", default=0, help="maximum number of keys")
@click.option("--rev", default=0, help="read at this revision")
@click.option("--at", type=MomentType(), help="read at a time (03:12) or a duration ago (10m)")
@BACKUP
@click.option("--min-create-rev", default=0, help="minimum create revision")
@click.option("--max-create-rev", default=0, help="maximum create revision")
@click.option("--min-mod-rev", default=0, help="minimum mod revision")
@click.option("--max-mod-rev", default=0, help="maximum mod revision")
@click.option("--keys-only", is_flag=True, help="omit the values")
@click.option("--count-only", is_flag=True, help="print only the number of keys")
@click.option("--print-value-only", is_flag=True, help="print only the values (simple format)")
@click.option("--stream", is_flag=True, help="read with RangeStream (etcd 3.7)")
def get(*, print_value_only: bool, stream: bool, **options: Any) -> None:
    """Read a key or a range: get <key> [range_end]."""
    request = get_request(**options)
    is_simple = write_format() == "simple"
    if print_value_only and not is_simple:
        fail("print-value-only is only for `--write-out=simple`", BAD_ARGUMENTS)
    client = new_key_client(table=False)
    if stream:
        with client.open(rpcs.RANGE_STREAM, request) as call:
            parts = (message.range_response for message in call if message.range_response)
            _show_parts(parts, count_only=request.count_only, values_only=print_value_only)
    elif is_simple and _can_paginate(request):
        # On a terminal, the keys themselves show the progress.
        with (SILENT if sys.stdout.isatty() else TERMINAL).counting("keys") as progress:
            for page in client.scan(request).pages():
                progress.advance(len(page.kvs), remaining=page.count - len(page.kvs))
                show(page, values_only=print_value_only)
    else:
        response = client.call(rpcs.RANGE, request)
        _show_parts([response], count_only=request.count_only, values_only=print_value_only)


def _show_parts(parts: Iterable[m.RangeResponse], *, count_only: bool, values_only: bool) -> None:
    """Print a range that may arrive in parts. Only the last one has the header and the count."""
    if write_format() != "simple":
        *earlier, last = parts
        last.kvs = [pair for part in (*earlier, last) for pair in part.kvs]
        show(last)
        return
    for part in parts:
        if count_only:
            click.echo(part.count)
        else:
            show(part, values_only=values_only)


def get_request(
    *, args: Sequence[str], consistency: str, order: str, sort_by: str, **flags: Any
) -> m.RangeRequest:
    if flags["keys_only"] and flags["count_only"]:
        message = "`--keys-only` and `--count-only` cannot be set at the same time, choose one"
        fail(message, BAD_ARGUMENTS)
    key, range_end = _range("get", args, flags["prefix"], flags["from_key"])
    if consistency not in ("l", "s"):
        fail(f'unknown consistency flag "{consistency}"', BAD_FEATURE)
    if order.upper() not in ORDERS:
        fail(f"bad sort order {order}", BAD_FEATURE)
    if sort_by.upper() not in TARGETS:
        fail(f"bad sort target {sort_by}", BAD_FEATURE)
    return m.RangeRequest(
        key,
        range_end,
        limit=flags["limit"],
        revision=_revision(flags),
        sort_order=ORDERS[order.upper()],
        sort_target=TARGETS[sort_by.upper()],
        serializable=consistency == "s",
        keys_only=flags["keys_only"],
        count_only=flags["count_only"],
        min_mod_revision=flags["min_mod_rev"],
        max_mod_revision=flags["max_mod_rev"],
        min_create_revision=flags["min_create_rev"],
        max_create_revision=flags["max_create_rev"],
    )


def _revision(flags: Mapping[str, Any]) -> int:
    if flags["at"] is None:
        if flags["backup"]:
            fail("`--backup` only supplies the times for `--at`", BAD_ARGUMENTS)
        return int(flags["rev"])
    if flags["rev"]:
        fail("`--at` and `--rev` cannot be set at the same time, choose one", BAD_ARGUMENTS)
    from esker.backup.times import revision_at  # Imported lazily: `get` must start quickly.

    return revision_at(new_client(table=False), flags["at"], flags["backup"], TERMINAL)


def _can_paginate(request: m.RangeRequest) -> bool:
    """Return whether a request is an unlimited multi-key range in key order."""
    is_sorted = request.sort_order != SortOrder.NONE or request.sort_target != SortTarget.KEY
    return bool(request.range_end) and not (request.limit or request.count_only or is_sorted)


@click.command("del", cls=Command)
@ARGS
@PREFIX
@FROM_KEY
@PREV_KV
@click.option(
    "--range", "confirmed", is_flag=True, help="delete a range without a question or a pause"
)
def delete(**options: Any) -> None:
    """Delete a key or a range: del <key> [range_end]."""
    show(new_key_client(table=False).call(rpcs.DELETE_RANGE, delete_request(**options)))


def delete_request(
    *, args: Sequence[str], prefix: bool, from_key: bool, prev_kv: bool, confirmed: bool
) -> m.DeleteRangeRequest:
    """Build a delete request. Two keys may have been meant as a list, so ask first, or in a script,
    warn and pause as etcdctl does.
    """
    request = m.DeleteRangeRequest(*_range("del", args, prefix, from_key), prev_kv)
    if len(args) > 1 and not confirmed:
        effect = f"Keys between {quoted(args[0])} and {quoted(args[1])} will be deleted."
        if sys.stdin.isatty():
            confirm(f"{effect} Continue?", flag="--range")
        else:
            click.echo(
                f"Warning: {effect} Please interrupt the command within next 2 seconds to cancel."
                " You can provide `--range` flag to avoid the delay.",
                err=True,
            )
            time.sleep(2)
    return request


_REQUESTS: dict[str, tuple[click.Command, Callable[..., op.Operation]]] = {
    "put": (put, partial(put_request, stdin=False)),
    "get": (get, get_request),
    "del": (delete, delete_request),
}


@click.command("txn", cls=Command)
@takes(error="txn command does not accept argument")
@click.option("-i", "--interactive", is_flag=True, help="print a prompt for each list")
def txn(interactive: bool) -> None:
    """Compare keys and atomically read or change them.

    Reads three lists from standard input, each ended by a blank line: the comparisons, the success
    requests and the failure requests.
    """
    client = new_key_client(table=False)
    titles = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")
    compares, success, failure = titles if interactive else ("", "", "")
    when = [parse_compare(line) for line in read_section(compares)]
    then = [parse_request(line) for line in read_section(success)]
    otherwise = [parse_request(line) for line in read_section(failure)]
    show(client.call(rpcs.TXN, op.txn(when=when, then=then, otherwise=otherwise)))


def parse_request(line: str) -> op.Operation:
    """Parse a get, put or del request, which takes the same flags as the command."""
    args = split_arguments(line)
    if len(args) < 2:
        fail(f"invalid txn compare request: {line}", BAD_INPUT)
    if args[0] not in _REQUESTS:
        fail(f"invalid txn request: {line}", BAD_INPUT)
    name, *args = args
    command, build = _REQUESTS[name]
    try:
        ctx = command.make_context(name, args, parent=click.get_current_context())
    except click.UsageError as error:
        fail(f"invalid txn request: {line} ({error.format_message()})", BAD_INPUT)
    with ctx:
        return build(**ctx.params)


@click.command("compaction", cls=Command)
@takes("number", error="compaction command needs 1 argument")
@click.option("--physical", is_flag=True, help="wait until the old revisions are deleted")
def compaction(number: str, physical: bool) -> None:
    """Discard the history before a revision: compaction <revision>."""
    revision = parse_int(number, "{}", exit_code=ERROR)
    new_key_client(no_deadline=physical).call(rpcs.COMPACT, m.CompactionRequest(revision, physical))
    click.echo(f"compacted revision {revision}")
