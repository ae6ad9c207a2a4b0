"""The `undo` command: its flags, the preview, the confirmation and the report.

It prints keys but never values, which may be secrets.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import click

from esker.analyzer.findings import counted
from esker.backup.moments import Moment
from esker.client import PermissionDenied, op
from esker.ctl.key_file import KEY_FILE
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_FEATURE,
    SIGNALED,
    MomentType,
    confirm,
    connection_flags,
    fail,
    new_client,
    write_format,
)
from esker.ctl.output import b64, emit
from esker.ctl.parsing import Command
from esker.ctl.progress import TERMINAL
from esker.encryption import Keys
from esker.objects.quoting import quoted
from esker.undo.plan import Action, Change, LeaseOptions, Plan, Reason
from esker.undo.saved import save
from esker.undo.source import Planner, Target
from esker.undo.writer import Writer, batches

KEYS_SHOWN = 10
"""Keys listed for each action or reason, except in a dry run, which lists all."""

RETRY_SECONDS = 30.0
"""How long a request is retried while the cluster is unavailable. An election takes about 1 s."""

_HINTS = {
    Reason.EXPIRED: "To restore the skipped keys without a lease, pass --drop-leases.",
    Reason.LEASED: "If these keys are not locks, pass --leased-keys to restore them.",
    Reason.HELD: "If these keys are not locks, pass --leased-keys to undo them too.",
}
_LITTLE_ROOM = (
    "Warning: room is short, so the history may be compacted for these writes. If other keys need"
    " undoing too, first raise the quota (`eskerctl quota`), or use a prefix that covers them all."
)


class Scope(NamedTuple):
    """The keys to undo, how to call them in a sentence, and the arguments that select them."""

    key_range: tuple[bytes, bytes]
    name: str
    arguments: tuple[str, ...]


@click.command("undo", cls=Command)
@ARGS
@click.option("--to", required=True, type=MomentType(), help="a revision, 10m (ago) or 03:12")
@click.option("--backup", default="", help="backup to read if the history is compacted")
@click.option("--generation", default="", help="read this generation of --backup, not the history")
@click.option("--saved", default="", help="the file of old values that an unfinished undo names")
@click.option("--exact", is_flag=True, help="the argument is one key, not a prefix")
@click.option("--all", "everything", is_flag=True, help="undo all keys, instead of a prefix")
@click.option("--drop-leases", is_flag=True, help="if a key's lease expired, restore it without")
@click.option("--leased-keys", is_flag=True, help="also restore and delete keys with live leases")
@click.option("--max-txn-ops", default=128, type=click.IntRange(1), help="keys per txn [128]")
@click.option("--dry-run", is_flag=True, help="list every change without making any")
@click.option("-y", "--yes", is_flag=True, help="skip the confirmation prompt")
@KEY_FILE
def undo(
    *,
    args: Sequence[str],
    to: Moment,
    backup: str,
    generation: str,
    saved: str,
    exact: bool,
    everything: bool,
    drop_leases: bool,
    leased_keys: bool,
    max_txn_ops: int,
    dry_run: bool,
    yes: bool,
    keys: Keys,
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
    if generation and saved:
        fail("--generation and --saved are two sources of old values; choose one", BAD_ARGUMENTS)
    client = new_client().with_options(retry_timeout=RETRY_SECONDS)
    planner = Planner(client, *scope.key_range, TERMINAL)
    leases = LeaseOptions(drop_expired=drop_leases, revive=leased_keys)
    revision, plan = planner.plan(Target(to, backup, generation, saved, keys), leases)
    work = list(batches(plan.changes, max_txn_ops))
    for line in _preview(plan, scope, revision, len(work), None if dry_run else KEYS_SHOWN):
        _say(line)
    if len(work) > 1 and not everything and planner.may_fill_quota(plan):
        _say(_LITTLE_ROOM)
    writer, before = Writer(client, cache(_warn_of_split)), None
    command = ["eskerctl", *connection_flags(), "undo", *scope.arguments, *keys.option]
    flags = ["--drop-leases"] if drop_leases else []
    if leased_keys:
        flags += ["--leased-keys"]
    if backup:
        flags += ["--backup", backup]
    if generation:
        flags += ["--generation", generation]
    again = [*command, "--to", str(revision), *flags]
    try:
        if work and dry_run:
            again += ["--saved", saved] if saved else []
            _say(f"This was a dry run. To make these changes: {shlex.join(again)}")
        elif work:
            if not yes:
                confirm("Continue?")
            before = planner.read_header().revision
            revert = [*command, "--to", str(before)]
            if any(change.held or change.lease for change in plan.changes):
                revert += ["--leased-keys"]
            _say(f"To revert this undo: {shlex.join(revert)}")
            if not saved and len(work) > 1 and not generation:
                saved = save(planner.origin(revision), plan.changes, keys)
            _write(writer, work, again, saved)
    finally:
        if write_format() == "json":
            emit(simple=[], json=partial(_json, plan, writer, revision, before), fields=[])
    if not dry_run and (skipped := len(plan.skipped) + len(writer.skipped)):
        fail(f"skipped {counted(skipped, 'key')}")


def _scope(args: Sequence[str], *, exact: bool, everything: bool) -> Scope:
    if everything and not args and not exact:
        return Scope(op.key_range("", prefix=True), "all keys", ("--all",))
    # An empty prefix is more often an unset shell variable than a wish to undo everything.
    if everything or len(args) != 1 or not args[0]:
        fail("undo takes one prefix that is not empty, or --all for all keys", BAD_ARGUMENTS)
    key = op.to_bytes(args[0])
    if exact:
        return Scope(op.key_range(key), f"the key {_name(key)}", (args[0], "--exact"))
    return Scope(op.key_range(key, prefix=True), f"the keys under {_name(key)}", (args[0],))


def _write(writer: Writer, work: Sequence[Sequence[Change]], again: list[str], file: str) -> None:
    """Write the batches and report the outcome, also after an error or Ctrl-C. `file` has the saved
    values, if any, and is deleted once they are no longer needed.
    """
    total, finish = sum(map(len, work)), shlex.join([*again, "--saved", file] if file else again)
    if file:
        _say(f"If this is interrupted, finish it with: {finish}")
    stopped = f"The undo is not complete. To finish it: {finish}"
    try:
        with TERMINAL.counting("keys written") as progress:
            for batch in work:
                progress.reach(writer.done + len(writer.skipped), total)
                writer.write(batch)
        stopped = ""
        if file:
            Path(file).unlink(missing_ok=True)
    except KeyboardInterrupt:
        fail("interrupted", SIGNALED)
    except PermissionDenied as error:
        fail(f"{error}: undo needs to write these keys, and all keys that share their leases")
    finally:
        _say(f"Put back {writer.done:,} of {counted(total, 'key')}.")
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
    if not plan.changes and not plan.skipped:
        yield f"Nothing to undo: no difference in {scope.name} since revision {revision}."
        return
    yield f"Put {scope.name} back to revision {revision}:"
    for action in reversed(Action):
        keys = [change.key for change in plan.changes if change.action is action]
        yield from _listed(action, keys, shown)
    for reason, hint in _HINTS.items():
        if keys := [key for key, why in plan.skipped.items() if why is reason]:
            yield from _listed("skip", keys, shown, f": {reason}")
            yield hint
    if held := sum(change.held for change in plan.changes):
        yield f"This changes {counted(held, 'key')} with a live lease, which a client may be using."
    if plan.changes:
        counts = Counter(change.action for change in plan.changes)
        summary = ", ".join(f"{counts[action]:,} to {action}" for action in reversed(Action))
        if transactions == 1:
            yield f"{summary}, in one transaction."
        else:
            yield f"{summary}, in {transactions:,} transactions."
            yield "This is too much for one transaction, so clients will see it partly done."


def _listed(label: str, keys: Sequence[bytes], shown: int | None, note: str = "") -> Iterator[str]:
    for key in keys[:shown]:
        yield f"  {label:<9}  {_name(key)}{note}"
    if shown is not None and len(keys) > shown:
        yield f"  {label:<9}  and {len(keys) - shown:,} more{note}"


def _name(key: bytes) -> str:
    """Format a key, escaping what a terminal would interpret."""
    return quoted(key)[1:-1]


def _json(plan: Plan, writer: Writer, revision: int, before: int | None) -> dict[str, Any]:
    skipped = plan.skipped | writer.skipped
    return {
        "revision": revision,
        "revert_revision": before,
        "changes": [{"key": b64(change.key), "action": change.action} for change in plan.changes],
        "done": writer.done,
        "skipped": [{"key": b64(key), "reason": why.name.lower()} for key, why in skipped.items()],
    }
