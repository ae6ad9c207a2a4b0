"""The `audit` command, which reads files and needs no cluster."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import cast

import click
import msgspec

from esker.ctl.audit.answer import Answer, answer_for
from esker.ctl.audit.history import Change, Gap
from esker.ctl.audit.lines import READ_ERRORS, Line, NoAuditLog, read_lines
from esker.ctl.options import ARGS, BAD_ARGUMENTS, BAD_FEATURE, ERROR, fail, write_format
from esker.ctl.output import emit
from esker.ctl.parsing import Command
from esker.node.api.audit_keys import from_text

_PAST_TENSE = {"put": "put", "delete": "deleted", "change": "changed"}


@click.command("audit", cls=Command)
@ARGS
@click.pass_context
def audit(ctx: click.Context, args: Sequence[str]) -> None:
    """Say who changed a key: audit <key> <file>...

    Give the audit logs of all members, in any order. They may be compressed, and - is standard
    input. Exits with status 1 if the logs cannot tell who made the last change.
    """
    if len(args) < 2 or not args[0]:
        fail("audit takes a key, and the audit logs of all members", BAD_ARGUMENTS)
    if write_format() not in ("simple", "json"):
        fail(f"{write_format()} not supported as output format", BAD_FEATURE)
    key = from_text(args[0])
    answer = answer_for(key, _lines_of(args[1:]))
    if answer is None:
        fail("the files have no line about a revision")
    if not (answer.last or answer.doubt) and key != os.fsencode(args[0]):
        answer.doubt = r"the logs lack the key once it is unescaped. Write \\ for a backslash"
    emit(simple=_report(args[0], answer), json=lambda: msgspec.to_builtins(answer), fields=[])
    ctx.exit(ERROR if answer.doubt else 0)


def _lines_of(paths: Sequence[str]) -> Iterator[Line]:
    for path in paths:
        try:
            with click.open_file(path, "rb") as file:
                yield from read_lines(cast(io.BufferedReader, file))
        except NoAuditLog:
            fail(
                f"{path} has no line of an audit log. Leave it out, or make its lines UTF-8 without"
                " a prefix: use `journalctl --output cat`, or `kubectl logs` without --timestamps"
            )
        except READ_ERRORS as error:
            fail(f"cannot read {path}: {getattr(error, 'strerror', None) or error}")


def _report(key: str, answer: Answer) -> Iterator[str]:
    for number, events in enumerate(answer.histories):
        if number:
            yield "-- The logs begin anew: after a recovery, an upgrade, or in another cluster."
        for event in events:
            if isinstance(event, Gap) and event.is_before_the_logs:
                yield f"-- The logs begin after revision {event.last}."
            elif isinstance(event, Gap):
                yield f"-- {event.count} missing from revision {event.first} to {event.last}"
            else:
                yield f"{event.revision}  {_time(event.time)}  {_describe(event)}"
    end = f"The logs end at revision {answer.revision}, {_time(answer.time)}."
    if answer.doubt:
        yield f"Cannot know who changed it last: {answer.doubt}. {end}"
    elif answer.last is None:
        since = " since the logs began anew" if len(answer.histories) > 1 else ""
        yield f"The key {key!r} has never existed{since}. {end}"
    else:
        yield f"Last change: {_describe(answer.last)}. {end}"


def _describe(change: Change) -> str:
    if change.cause == "expiry":
        return f"expired with lease {change.lease}"
    nobody = "an anonymous client" if change.client else "an unknown client"
    words = [_PAST_TENSE.get(change.action, "possibly deleted"), "by", change.user or nobody]
    if change.client:
        words += ["from", change.client]
    if change.member:
        words += ["through", change.member]
    revoked = f", who revoked lease {change.lease}" if change.cause == "revoke" else ""
    return " ".join(words) + revoked


def _time(time: datetime) -> str:
    return f"{time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
