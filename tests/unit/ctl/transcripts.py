"""Transcripts of commands for which etcdctl and eskerctl must give the same result.

    # A comment.
    $ put a 1
    | OK

    $ txn
    < value("a") = "1"
    ! Error: EOF
    = 3
    ~ The reason why eskerctl differs on purpose.
    ! Error: another text
    = 3

`$` is a command, optionally preceded by environment variables. `<` is its stdin, `|` its stdout,
`!` its stderr and `=` a non-zero exit code. `^ 3` interrupts a long-running command after 3 lines
of output. The lines after `~` are eskerctl's result where it differs from etcdctl's.
"""

from __future__ import annotations

import re
import shlex
import textwrap
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple


class Result(NamedTuple):
    """A command's exit code, stdout and stderr."""

    code: int
    out: bytes
    err: bytes


class Invocation(NamedTuple):
    """A command to run. If `lines` is set, interrupt it after that many lines of output."""

    words: list[str]
    environment: dict[str, str]
    stdin: bytes
    lines: int


Program = Callable[[Invocation], Result]


@dataclass
class Step:
    """One command. `expected` is etcdctl's result; `ours` is eskerctl's, if `reason` is set."""

    line: int
    head: list[str] = field(default_factory=list)
    command: str = ""
    stdin: list[str] = field(default_factory=list)
    lines: int = 0
    expected: list[str] = field(default_factory=list)
    reason: str = ""
    ours: list[str] = field(default_factory=list)

    def text(self) -> list[str]:
        """Return the step as it appears in the file."""
        parts = [*self.head, f"$ {self.command}", *(f"< {line}".rstrip() for line in self.stdin)]
        parts += [f"^ {self.lines}"] if self.lines else []
        parts += self.expected
        return [*parts, f"~ {self.reason}", *self.ours] if self.reason else parts


def parse(text: str) -> list[Step]:
    steps: list[Step] = []
    head: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        mark, rest = line[:1], line[2:]
        match mark:
            case "" | "#":
                head.append(line)
            case "$":
                steps.append(Step(number, head, rest))
                head = []
            case "<":
                steps[-1].stdin.append(rest)
            case "^":
                steps[-1].lines = int(rest)
            case "~":
                steps[-1].reason = rest
            case "|" | "!" | "=":
                step = steps[-1]
                (step.ours if step.reason else step.expected).append(line)
            case _:
                raise ValueError(f"line {number} has no mark: {line}")
    return steps


_VARYING = {
    r"(?ms)(\A[^\n]*\n\n|^)Usage:.*\Z": "HELP\n",
    r"(?ms)^(panic: .*?\n).*\Z": r"\1",
    r"\.? \(?Did you mean .*": "",
    r"(took = |took |\"took\":\"|\"Took\" : )[\d.]+[µmn]?s": r"\1TIME",
    r"\(&\{\{\{\}.*": "(MESSAGE)",
    r"Member +[0-9a-f]+ added": "Member ID added",
    r"(remaining\(|\"ttl\":|\"TTL\" : )59\d": r"\g<1>59x",
    r"(Index\"(?: : |:))\d+": r"\1N",
    r"((?i:dbsize(?:inuse)?)\"(?: : |:))\d+": r"\1N",
    r"\b\d\.?\d kB": "NN kB",
    r"(kB,|kB │) +\d+%": r"\1 N%",
    r"(false, 2, )\d+, \d+": r"\1N, N",
    r"(false │ +2 │ +)\d+( │ +)\d+": r"\1N\2N",
}
"""Replacements for output that is long or varies between runs.

A new cluster is always at term 2, but its log index and database size depend on timing.
"""


class Session:
    """Runs a transcript's steps with one program against one member.

    Ports, leases and durations vary between runs, so transcripts use placeholders such as `LEASE1`.
    `_values` maps the placeholders to their current values.
    """

    def __init__(self, program: Program, address: str, directory: Path) -> None:
        self._program = program
        self._values = {"127.0.0.1:2379": address, "DIRECTORY": str(directory)}

    def run(self, step: Step) -> list[str]:
        """Return the lines of the result."""
        command, stdin = step.command, "".join(f"{line}\n" for line in step.stdin)
        for name, value in self._values.items():
            command, stdin = command.replace(name, value), stdin.replace(name, value)
        words = shlex.split(command)
        environment = {}
        while words and re.match(r"[A-Z_]+=", words[0]):
            name, _, environment[name] = words.pop(0).partition("=")
        result = self._program(Invocation(words, environment, stdin.encode(), step.lines))
        if "protobuf" in step.command and not result.code:
            lines = [f"| {part}" for part in textwrap.wrap(result.out.hex(" "), 96)]
        else:
            lines = [f"| {line}".rstrip(" ") for line in self._named(result.out)]
        lines += [f"! {line}" for line in self._named(result.err) if '{"level"' not in line]
        return lines + ([f"= {result.code}"] if result.code else [])

    def _named(self, output: bytes) -> Iterator[str]:
        """Yield the output's lines, with placeholders for the values that vary between runs."""
        text = output.decode("utf-8", "backslashreplace")
        for lease in re.findall(r"^lease ([0-9a-f]{16}) granted with TTL\(\d+s\)$", text, re.M):
            number = len([name for name in self._values if name.startswith("LEASE")]) + 1
            self._values[f"LEASE{number}"] = lease
        for name, value in self._values.items():
            text = text.replace(value, name)
            if name.startswith("LEASE"):
                text = text.replace(str(int(value, 16)), f"{name}-IN-DECIMAL")
        for pattern, replacement in _VARYING.items():
            text = re.sub(pattern, replacement, text)
        text = re.sub(r'(?<=ETCD_INITIAL_CLUSTER=").*(?=")', _sorted, text)
        if text and not text.endswith("\n"):
            text += "(no newline at the end)\n"
        for line in text.split("\n")[:-1]:
            yield "".join(
                mark if mark.isprintable() or mark == "\t" else f"\\x{ord(mark):02x}"
                for mark in line
            )


def _sorted(match: re.Match[str]) -> str:
    """Sort a member list, whose order depends on the member IDs."""
    return ",".join(sorted(match[0].split(",")))
