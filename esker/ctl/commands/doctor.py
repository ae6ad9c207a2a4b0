"""`doctor`: check a running cluster and suggest a fix for each problem."""

from __future__ import annotations

from collections.abc import Iterator

import click

from esker.backup.times import describe_history
from esker.ctl.options import ERROR, new_client
from esker.ctl.output import emit
from esker.ctl.parsing import Command
from esker.ctl.progress import TERMINAL
from esker.doctor.facts import Headroom
from esker.doctor.survey import Diagnosis, diagnose
from esker.objects.units import human_bytes


@click.command("doctor", cls=Command)
@click.option(
    "--seconds", default=3.0, type=click.FloatRange(0.1, 600), help="time between the two samples"
)
def doctor(seconds: float) -> None:
    """Check a running cluster and suggest a fix for each problem.

    Exits with 1 if a problem needs an operator's attention.
    """
    client = new_client()
    with TERMINAL.waiting("checking the members"):
        diagnosis = diagnose(client, seconds)
        _, member_headrooms, problems, skipped, oldest = diagnosis
        history = "" if oldest is None else describe_history(client, oldest)
    emit(
        simple=_lines(diagnosis, history),
        json=lambda: {
            "healthy": not problems,
            "headroom": [headroom._asdict() for headroom in member_headrooms],
            "problems": [
                each._asdict() | {"check": each.check.value, "severity": each.severity.name.lower()}
                for each in problems
            ],
            "skipped": skipped,
            "oldest_revision": oldest,
        },
        fields=[
            *(("Headroom", _headroom_line(headroom)) for headroom in member_headrooms),
            *((each.severity.name, each.what) for each in problems),
            *(("Skipped", what) for what in skipped),
        ],
    )
    if any(each.severity.needs_operator for each in problems):
        raise click.exceptions.Exit(ERROR)


def _lines(diagnosis: Diagnosis, history: str) -> Iterator[str]:
    members, member_headrooms, problems, skipped, _ = diagnosis
    yield from map(_headroom_line, member_headrooms)
    if history:
        yield history
    yield from (f"skipped  {what}" for what in skipped)
    if not problems:
        yield f"Checked {members} {'member' if members == 1 else 'members'}: no problems found."
    for each in problems:
        yield f"{each.severity.name.lower():<8} {each.what} [{each.check.value}]"
        if each.members:
            yield f"         Members: {', '.join(each.members)}"
        yield f"         {each.solution}"


def _headroom_line(headroom: Headroom) -> str:
    if headroom.left is None:
        return f"{headroom.endpoint}: no known quota."
    left = f"{human_bytes(headroom.left)} left of the {human_bytes(headroom.quota)} quota"
    return f"{headroom.endpoint}: {left}. The database {headroom.forecast}."
