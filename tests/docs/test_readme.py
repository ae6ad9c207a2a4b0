"""The README's promises hold, as the tutorial walks through them.

`.ci/run` runs the README's test command. Its Python example and its space report have their own
tests.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, Step, pattern, steps
from tests.docs.reader import Reader
from tests.waiting import wait_until

TUTORIAL = ROOT / "docs/tutorial.md"
TEXT = (ROOT / "README.md").read_text() + TUTORIAL.read_text()
N2 = "127.0.0.1:22379"

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with Reader(TUTORIAL, tmp_path) as reader:
        yield reader


def run(reader: Reader, command: str, output: str | None = None) -> str:
    return reader.run(Step(0, "run", command, output))


def block(part: str) -> list[str]:
    """The lines of the tutorial's first command or `sh` block that contains `part`."""
    found = (*steps(TUTORIAL), *steps(TUTORIAL, "tests/docs/test_readme.py"))
    return next(step.text for step in found if part in step.text).splitlines()


def inline(start: str) -> str:
    """The first inline code that begins with `start`."""
    return re.findall(f"`({re.escape(start)}[^`]*)`", TEXT)[0]


def shown(start: str) -> list[str]:
    """The lines of the `text` block that begins with `start`."""
    return TEXT[TEXT.index(f"```text\n{start}") :].split("```")[1].splitlines()[1:]


def start(reader: Reader, part: str) -> str:
    """Start a cluster, and set up the second terminal. Returns the table of members."""
    (command,) = block(part)
    table = run(reader, command)
    run(reader, block("export ")[0])
    return table


@pytest.mark.gate
def test_a_mistake_is_undone(reader: Reader) -> None:
    reader.read(steps(TUTORIAL))

    # The README's example needs a cluster that is ten minutes old, so give a time instead.
    command = inline("eskerctl undo /app/")
    run(reader, "eskerctl put /app/a 1 && eskerctl put /app/b recorded")
    run(reader, "until t=$(date -Is); eskerctl get /app/b --at $t | grep -x recorded; do :; done")
    run(reader, "eskerctl del /app/ --prefix")
    run(reader, command, "Error: ... is before the first recorded time...")
    run(reader, command.replace("10m", "$t"), "...Put back 2 of 2 keys.")


@pytest.mark.gate
def test_a_full_database_and_a_dead_leader(reader: Reader) -> None:
    table = start(reader, "--quota")
    fill, space, recover, doctor = (line.partition("#") for line in block("while head"))
    assert fill[2].split('"')[1] in run(reader, f"{{ {fill[0]}; }} || true")
    assert space[2].split('"')[1] in run(reader, space[0])
    run(reader, recover[0], "...Continue?...The cluster accepts writes again...")
    run(reader, doctor[0].strip(), "... left of the 2.0 MB quota...")
    run(reader, "eskerctl quota set /registry/events/ 500MB", "/registry/events/: 0 B of 500 MB...")

    statuses = json.loads(run(reader, "eskerctl endpoint status -w json"))
    leader = next(
        each["Endpoint"]
        for each in statuses
        if each["Status"]["leader"] == each["Status"]["header"]["member_id"]
    )
    (pid,) = re.findall(rf"{re.escape(leader)}\b.*│ +(\d+) +│", table)
    watch, _, *failover, stop = block("kill -9")
    run(reader, watch.replace("&", ">events &"))
    # The tutorial sleeps for two seconds, which a busy machine may outlast.
    run(reader, "until grep -q ready events; do eskerctl put jobs/0 ready; done")
    run(reader, "\n".join(failover).replace("<the pid of the leader>", pid), "OK\nOK")
    run(reader, "until grep -q jobs/2 events; do sleep 0.2; done")
    run(reader, "grep 'jobs/[12]' events", "jobs/1\njobs/2")
    run(reader, stop)


@pytest.mark.gate
def test_a_damaged_member_repairs_itself(reader: Reader, tmp_path: Path) -> None:
    start(reader, "esker local")
    run(reader, inline("eskerctl put account"))
    read = f"eskerctl --endpoints {N2} get account --consistency s"
    run(reader, f"until {read} | grep BALANCE; do :; done")
    reader.interrupt()
    run(reader, inline("sed "))
    run(reader, "esker local")

    assert "9000" not in run(reader, f"until {read} | grep BALANCE; do :; done | grep BALANCE")
    log = tmp_path / "home/data/n2.log"
    for line in shown("msg="):
        wait_until(line, lambda line=line: pattern(line).search(log.read_text()) is not None)
    run(reader, "ls -d data/n2/member/backend.damaged-1")
    run(reader, "until [ $(eskerctl member list | grep -c ', started, .*false') = 3 ]; do :; done")
