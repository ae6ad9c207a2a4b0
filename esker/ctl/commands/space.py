"""`space`, `space explain` and `space recover`: see what fills a database, and make room."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime
from itertools import chain

import click

from esker.analyzer.advice import FULL_FRACTION
from esker.analyzer.explain import explain
from esker.analyzer.findings import Settings
from esker.analyzer.growth import Earlier, add_growth
from esker.backup.moments import Moment, parse_moment
from esker.backup.times import read_timeline
from esker.client import Error, NoSpace
from esker.ctl.key_file import KEY_FILE, in_the_clear
from esker.ctl.options import (
    BACKUP,
    BAD_ARGUMENTS,
    Duration,
    confirm,
    error_text,
    fail,
    new_client,
    parse_size,
    take_format,
    write_format,
)
from esker.ctl.output import emit
from esker.ctl.parsing import Group
from esker.ctl.progress import TERMINAL
from esker.ctl.since import Present, from_backup, from_file, from_history, read_present
from esker.ctl.ui.page import page_of
from esker.ctl.views.space import finding_lines, show_report, show_steps
from esker.doctor.recovery import MemberState, Recovery
from esker.doctor.space_report import add_times, cluster_report, file_report, temporary_snapshot
from esker.encryption import Keys
from esker.objects.units import human_bytes
from esker.tool_error import ToolError

FINDINGS_SHOWN = 3

_FROM = click.option(
    "--from", "path", default="", help="a snapshot, etcd database or data directory"
)


@click.group("space", cls=Group, invoke_without_command=True)
@_FROM
@click.option("--prefix", default="", help="show only keys with this prefix")
@click.option("--quota", default="", metavar="SIZE", help="the quota, which a file does not record")
@click.option(
    "--since", default="", metavar="FILE|TIME", help="show what grew since a snapshot or a time"
)
@click.option("--elapsed", type=Duration(), help="the time between the two files of --since")
@BACKUP
@KEY_FILE
@click.pass_context
def space(
    ctx: click.Context,
    *,
    path: str,
    prefix: str,
    quota: str,
    since: str,
    elapsed: float | None,
    backup: str | None,
    keys: Keys,
) -> None:
    """Say whether the database of a cluster or a file (--from) needs attention, and what fills it.

    With -w html, print a self-contained page with a treemap.
    """
    if ctx.invoked_subcommand is not None:
        return
    html = take_format("html")
    write_format()  # Reject invalid flags before the slow part.
    if quota and not path:
        fail("--quota needs --from: a running cluster reports its own", BAD_ARGUMENTS)
    if elapsed is not None and not (since and elapsed > 0):
        fail("--elapsed needs --since, and must be positive", BAD_ARGUMENTS)
    settings, start = Settings(parse_size(quota) if quota else None), _parse_since(since)
    client = None if path else new_client(no_deadline=True, table=False)
    plain = nullcontext(in_the_clear(path, keys))
    with temporary_snapshot(client, TERMINAL) if client and since else plain as file:
        if start:
            report, current = read_present(file, client, os.fsencode(prefix), settings)
        elif client:
            report = cluster_report(client, os.fsencode(prefix), TERMINAL)
        else:
            report = file_report(file, os.fsencode(prefix), TERMINAL, settings)
        timeline = read_timeline(None if path else new_client(), backup)
        add_times(report, timeline)
        if start:
            present = Present(file, client, current, report, timeline)
            earlier = _earlier(start, backup, keys, present)
            if elapsed:
                earlier = earlier._replace(seconds=elapsed, basis="")
            add_growth(report, current, earlier)
    if html:
        name = os.path.basename(os.path.abspath(path)) if path else "the cluster"
        click.echo(page_of(report, name).encode())
    else:
        show_report(report)


def _parse_since(since: str) -> str | Moment:
    """Return a path as it is, and parse anything else."""
    if not since or os.path.exists(since):
        return since
    try:
        return parse_moment(since, datetime.now(UTC))
    except ValueError as error:
        fail(f"--since: there is no file {since}, and {error}", BAD_ARGUMENTS)


def _earlier(start: str | Moment, backup: str | None, keys: Keys, present: Present) -> Earlier:
    if isinstance(start, str):
        return from_file(in_the_clear(start, keys), present)
    return from_backup(backup, keys, start, present) if backup else from_history(start, present)


@space.command("explain")
@click.argument("name", metavar="KEY")  # An argument called "key" would displace the flag --key.
@_FROM
@click.option("--show-secrets", is_flag=True, help="show all contents, including secrets")
@KEY_FILE
def explain_key(name: str, path: str, keys: Keys, *, show_secrets: bool) -> None:
    """Show who changes a key and how, and its newest value."""
    write_format()
    path = in_the_clear(path, keys)
    source = (
        nullcontext(path) if path else temporary_snapshot(new_client(no_deadline=True), TERMINAL)
    )
    with source as file, TERMINAL.counting("analyzing", in_bytes=True) as progress:
        found = explain(name, file, progress.reach, reveal=show_secrets)
    if found is None:
        fail(f"the database has no revision of key {name}")
    show_steps(found)


@space.command("recover")
@click.option("--keep", default=0, type=click.IntRange(0), help="revisions of history to keep [0]")
@click.option("--dry-run", is_flag=True, help="show the steps without changing anything")
@click.option("-y", "--yes", is_flag=True, help="skip the confirmation prompt")
def recover(*, keep: int, dry_run: bool, yes: bool) -> None:
    """Make a full cluster writable again: compact, defragment all members, disarm the alarm."""
    try:
        recovery = Recovery(new_client(), new_client(no_deadline=True), keep)
        for line in _steps(recovery, keep):
            TERMINAL.note(line)
        if dry_run:
            return
        if not yes:
            confirm("Older revisions will no longer be readable, not even by `undo`. Continue?")
        after = recovery.run(TERMINAL)
    except NoSpace:
        fail("\n".join(["the cluster is still full. This is what remains:", *_advice()]))
    _show_recovery(recovery, after)


def _steps(recovery: Recovery, keep: int) -> Iterator[str]:
    if recovery.revision:
        yield f"Compact the history before revision {recovery.revision}."
    else:
        yield f"Compact nothing: --keep {keep} covers the whole history."
    for state in recovery.order:
        role = "the leader" if state.is_leader else "a follower"
        yield (
            f"Defragment {state.endpoint}, {role}: {human_bytes(state.size)},"
            f" {human_bytes(state.in_use)} in use."
        )
    yield "Disarm the NOSPACE alarm and write a test key."


def _advice() -> Iterator[str]:
    """Yield what fills a database that compaction and defragmentation did not empty."""
    try:
        report = cluster_report(new_client(no_deadline=True), b"", TERMINAL)
        findings = report["findings"]
    except (Error, ToolError) as error:
        yield f"Could not analyze it: {error_text(error)}. Try `eskerctl space`."
        findings = []
    for finding in findings[:FINDINGS_SHOWN]:
        if finding is findings[0] or not finding["normal"]:
            yield from finding_lines(finding)
    yield (
        "You can also raise the quota: `eskerctl quota SIZE` for esker, --quota-backend-bytes on"
        " every member for etcd."
    )


def _still_full(states: Sequence[MemberState]) -> Iterator[str]:
    """Yield a warning if what remains nearly fills a member's quota."""
    fullest = max(states, key=lambda state: state.in_use / (state.quota or math.inf))
    if fullest.quota and fullest.in_use > FULL_FRACTION * fullest.quota:
        yield (
            f"However, {human_bytes(fullest.in_use)} of the {human_bytes(fullest.quota)} quota is"
            " still in use:"
        )
        yield from _advice()


def _show_recovery(recovery: Recovery, states: Sequence[MemberState]) -> None:
    rows = list(zip(recovery.before, states, strict=True))
    freed = sum(before.size - after.size for before, after in rows)
    emit(
        simple=chain(
            (
                f"{before.endpoint}: {human_bytes(before.size)}, now {human_bytes(after.size)}"
                for before, after in rows
            ),
            [f"The cluster accepts writes again. Freed {human_bytes(max(0, freed))} in total."],
            _still_full(states),
        ),
        json=lambda: {
            "revision": recovery.revision,
            "freed": freed,
            "members": [
                {"endpoint": before.endpoint, "before": before.size, "after": after.size}
                for before, after in rows
            ],
        },
        fields=[("Revision", recovery.revision), ("Freed", freed)],
    )
