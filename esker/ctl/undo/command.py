"""The `undo` command: its flags, the preview, the confirmation and the report.

It prints keys but never values, which may be secrets.
"""

from __future__ import annotations

import shlex
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple

import click

from esker.ctl.client import RETRY_SECONDS, CallError, Client, b64, is_retryable, unb64
from esker.ctl.errors import PERMISSION_DENIED
from esker.ctl.kv import prefix_end
from esker.ctl.moments import Moment, MomentType
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_FEATURE,
    SIGNALED,
    Command,
    connection_flags,
    fail,
    new_client,
    write_format,
)
from esker.ctl.output import emit, quoted
from esker.ctl.progress import counting
from esker.ctl.undo.plan import (
    Action,
    Change,
    Plan,
    Reason,
    Span,
)
from esker.ctl.undo.source import Target, plan_undo, read_header
from esker.ctl.undo.writer import Writer, batches

KEYS_SHOWN = 10
"""Keys listed for each action or reason, except in a dry run, which lists all."""

PATIENCE_SECONDS = 30.0
"""How long a request is retried while the cluster is unavailable. An election takes about 1 s."""


class Scope(NamedTuple):
    """The keys to undo, how to call them in a sentence, and the arguments that select them."""

    span: Span
    name: str
    arguments: tuple[str, ...]


@click.command("undo", cls=Command)
@ARGS
@click.option("--to", required=True, type=MomentType(), help="a revision, 10m (ago) or 03:12")
@click.option("--backup", default="", help="backup to read if the history is compacted")
@click.option("--generation", default="", help="read this generation of --backup, not the history")
@click.option("--exact", is_flag=True, help="the argument is one key, not a prefix")
@click.option("--all", "everything", is_flag=True, help="undo all keys, instead of a prefix")
@click.option("--drop-leases", is_flag=True, help="if a key's lease expired, restore it without")
@click.option("--max-txn-ops", default=128, type=click.IntRange(1), help="keys per txn [128]")
@click.option("--dry-run", is_flag=True, help="list every change without making any")
@click.option("-y", "--yes", is_flag=True, help="skip the confirmation prompt")
def undo(
    *,
    args: Sequence[str],
    to: Moment,
    backup: str,
    generation: str,
    exact: bool,
    everything: bool,
    drop_leases: bool,
    max_txn_ops: int,
    dry_run: bool,
    yes: bool,
) -> None:
    """Put the keys under a prefix back to a revision or a time: undo <prefix> --to 10m.

    Shows what it will restore, overwrite and delete, and asks first. A key that changes after that
    is skipped. Exits with status 1 if any key was skipped.
    """
    scope = _scope(args, exact=exact, everything=everything)
    if write_format() not in ("simple", "json"):
        fail(f"{write_format()} not supported as output format", BAD_FEATURE)
    if generation and not backup:
        fail("--generation needs --backup", BAD_ARGUMENTS)
    client = new_client()
    call, target = partial(_call_with_retry, client), Target(to, backup, generation)
    revision, plan = plan_undo(client, call, scope.span, target, drop_leases=drop_leases)
    work = list(batches(plan.changes, max_txn_ops))
    for line in _preview(plan, scope, revision, len(work), None if dry_run else KEYS_SHOWN):
        _say(line)
    writer, before = Writer(call, cache(_warn_of_split)), None
    command = ["eskerctl", *connection_flags(), "undo", *scope.arguments]
    flags = ["--drop-leases"] * drop_leases
    flags += ["--backup", backup] * bool(backup) + ["--generation", generation] * bool(generation)
    again = shlex.join([*command, "--to", str(revision), *flags])
    try:
        if work and dry_run:
            _say(f"This was a dry run. To make these changes: {again}")
        elif work:
            _confirm(yes=yes)
            before = int(read_header(call, scope.span)["revision"])
            _say(f"To revert this undo: {shlex.join([*command, '--to', str(before)])}")
            _write(writer, work, again)
    finally:
        if write_format() == "json":
            emit(simple=[], json=partial(_json, plan, writer, revision, before), fields=[])
    if not dry_run and (skipped := len(plan.expired) + len(writer.skipped)):
        fail(f"skipped {_keys(skipped)}")


def _scope(args: Sequence[str], *, exact: bool, everything: bool) -> Scope:
    if everything and not args and not exact:
        return Scope({"key": b64(b"\0"), "range_end": b64(b"\0")}, "all keys", ("--all",))
    # An empty prefix is more often an unset shell variable than a wish to undo everything.
    if everything or len(args) != 1 or not args[0]:
        fail("undo takes one prefix that is not empty, or --all for all keys", BAD_ARGUMENTS)
    key = args[0].encode("utf-8", "surrogateescape")
    if exact:
        return Scope({"key": b64(key)}, f"the key {_name(b64(key))}", (args[0], "--exact"))
    span = {"key": b64(key), "range_end": b64(prefix_end(key))}
    return Scope(span, f"the keys under {_name(b64(key))}", (args[0],))


def _call_with_retry(client: Client, path: str, body: Mapping[str, Any]) -> Any:
    """Send a request that is safe to resend, trying the endpoints in turn after an error."""
    deadline, endpoints = time.monotonic() + PATIENCE_SECONDS, client.settings.endpoints
    pause, longest = RETRY_SECONDS
    while True:
        try:
            return client.call(path, body)
        except CallError as error:
            transient = is_retryable(error) or error.message.endswith("too many requests")
            if not transient or time.monotonic() > deadline:
                raise
        # A member that is cut off from the others still accepts connections.
        endpoints = (*endpoints[1:], endpoints[0])
        client.settings = replace(client.settings, endpoints=endpoints)
        time.sleep(pause)
        pause = min(2 * pause, longest)


def _confirm(*, yes: bool) -> None:
    try:
        if not yes:
            click.confirm("Continue?", abort=True, err=True)
    except click.Abort:
        fail("nothing was changed. Enter y to confirm, or pass --yes in a script")


def _write(writer: Writer, work: Sequence[Sequence[Change]], again: str) -> None:
    """Write the batches and report the outcome, also after an error or Ctrl-C."""
    total = sum(map(len, work))
    stopped = f"The undo is not complete. To finish it: {again}"
    try:
        with counting("keys written") as progress:
            for batch in work:
                progress.reach(writer.done + len(writer.skipped), total)
                writer.write(batch)
        stopped = ""
    except KeyboardInterrupt:
        fail("interrupted", SIGNALED)
    except CallError as error:
        if error.code == PERMISSION_DENIED:
            fail(f"{error}: undo needs to write these keys, and all keys that share their leases")
        raise
    finally:
        _say(f"Put back {writer.done:,} of {_keys(total)}.")
        for reason in Reason:
            keys = [key for key, why in writer.skipped.items() if why is reason]
            for line in _listed("skipped", keys, KEYS_SHOWN, f": {reason}"):
                _say(line)
        if stopped:
            _say(stopped)


# Output


def _say(line: str) -> None:
    """Print a line for a person. With `-w json`, stdout is reserved for the result."""
    click.echo(line, err=write_format() == "json")


def _warn_of_split() -> None:
    click.echo("The server's limits are lower: splitting into more transactions.", err=True)


def _preview(
    plan: Plan, scope: Scope, revision: int, transactions: int, shown: int | None
) -> Iterator[str]:
    if not plan.changes and not plan.expired:
        yield f"Nothing to undo: no difference in {scope.name} since revision {revision}."
        return
    yield f"Put {scope.name} back to revision {revision}:"
    for action in reversed(Action):
        keys = [change.key for change in plan.changes if change.action is action]
        yield from _listed(action, keys, shown)
    yield from _listed("skip", plan.expired, shown, f": {Reason.EXPIRED}")
    if plan.expired:
        yield "To restore the skipped keys without a lease, pass --drop-leases."
    if held := sum(change.held for change in plan.changes):
        yield f"This changes {_keys(held)} with a live lease, which a client may be using."
    if plan.changes:
        counts = Counter(change.action for change in plan.changes)
        summary = ", ".join(f"{counts[action]:,} to {action}" for action in reversed(Action))
        if transactions == 1:
            yield f"{summary}, in one transaction."
        else:
            yield f"{summary}, in {transactions:,} transactions."
            yield "This is too much for one transaction, so clients will see it partly done."


def _listed(label: str, keys: Sequence[str], shown: int | None, note: str = "") -> Iterator[str]:
    for key in keys[:shown]:
        yield f"  {label:<9}  {_name(key)}{note}"
    if shown is not None and len(keys) > shown:
        yield f"  {label:<9}  and {len(keys) - shown:,} more{note}"


def _name(key: str) -> str:
    """Format a key, escaping what a terminal would interpret."""
    return quoted(unb64(key))[1:-1]


def _keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count:,} keys"


def _json(plan: Plan, writer: Writer, revision: int, before: int | None) -> dict[str, Any]:
    skipped = dict.fromkeys(plan.expired, Reason.EXPIRED) | writer.skipped
    return {
        "revision": revision,
        "revert_revision": before,
        "changes": [{"key": change.key, "action": change.action} for change in plan.changes],
        "done": writer.done,
        "skipped": [{"key": key, "reason": why.name.lower()} for key, why in skipped.items()],
    }
