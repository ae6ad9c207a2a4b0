"""Runs etcdctl and records a transcript, so that two clusters can be compared.

IDs, times and sizes are replaced by placeholders; equal IDs get the same one.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping

from tests.cluster.etcd_programs import RECORDINGS, REFERENCE, reference_output
from tests.cluster.harness import Member
from tests.waiting import Overdue

LIMIT_SECONDS = 60.0
PATIENT = ("--command-timeout=50s", "--dial-timeout=50s")
"""On a busy machine, commands can exceed the default 5 s and logins the default 2 s."""

ID = re.compile(r"\b(?:\d{17,20}|[0-9a-f]{14,16})\b")
"""A member, cluster or lease ID, in decimal or hex."""

REPLACED = (
    # The client's own log lines contain a timestamp and an object address.
    (r'\{"level":"(\w+)".*?"error":"(.*)"\}', r"log: \1: \2"),
    (r"log: .*context canceled\n", ""),
    # The reason depends on how far the client got.
    (r"code = DeadlineExceeded desc = .*", "code = DeadlineExceeded"),
    (r'\{"level":"info".*\}\n', ""),
    # Stack traces contain addresses.
    (r"(?s)(panic: .*?\n\n).*", r"\1"),
    # An ID may be padded with a space instead of a zero.
    (r" +<", " <"),
    (r"\b\d+(\.\d+)?(µs|ms|s)\b", "<time>"),
    (r'("(?i:ttl)" ?: ?)\d+', r"\1<time>"),
    (r"\b\d+(\.\d+)? [kM]?B\b", "<size>"),
    (r"(<size> ?[,│]) \d+%", r"\1 <share>"),
    (r'((?i:dbsize(?:inuse)?)"? ?: ?)\d+', r"\1<size>"),
    # Term, index and applied index: first as JSON fields, then as table columns.
    (r'((?i:raft_?term|raft(?:applied)?index)"? ?: ?)\d+', r"\1<number>"),
    (r"((?:true|false)( ?[,|│])) \d+\2 \d+\2 \d+", r"\1 <number>\2 <number>\2 <number>"),
    # Go's protobuf library picks one or two spaces, depending on the build.
    (r"(?<=>)  (?=alarm:)", " "),
    # Any patch release can be the reference.
    (r"\b3\.7\.[1-9]\d*\b", "3.7.<patch>"),
    # Flag errors are followed by the client's own help text.
    (r"(?s)^(NAME|Usage):\n.*", "<help>"),
)


class Running:
    """A running command. Its standard input stays open until it exits."""

    def __init__(self, words: Iterable[str], command: str) -> None:
        self.command = command
        self._process = subprocess.Popen(
            words,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self._read = b""

    @property
    def code(self) -> int:
        """The exit code; negative after a signal."""
        return self._process.returncode

    def write(self, text: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(text.encode())
        self._process.stdin.flush()

    def read(self, lines: int) -> str:
        """Wait for this many more lines of output, and return them."""
        assert self._process.stdout is not None
        descriptor = self._process.stdout.fileno()
        start, deadline = len(self._read), time.monotonic() + LIMIT_SECONDS
        while self._read.count(b"\n", start) < lines:
            left = deadline - time.monotonic()
            if not select.select([descriptor], [], [], max(left, 0))[0]:
                self._process.kill()
                raise Overdue(f"{self.command}: {lines} lines after {self._read[start:]!r}")
            read = os.read(descriptor, 65_536)
            assert read, f"{self.command} ended after {self._read!r}"
            self._read += read
        return self._read[start:].decode()

    def finish(self, stdin: str = "", seconds: float = LIMIT_SECONDS) -> tuple[bytes, str]:
        """Wait for the command to exit. Return its complete stdout and stderr."""
        try:
            out, error = self._process.communicate(stdin.encode(), timeout=seconds)
        except subprocess.TimeoutExpired:
            self._process.kill()
            raise
        return self._read + out, error.decode()

    def interrupt(self) -> None:
        self._process.send_signal(signal.SIGINT)


class Etcdctl:
    """Runs commands and records them in a transcript.

    The first member is the default endpoint. `spare` is a member that has not been started.
    """

    def __init__(
        self, program: str, members: Iterable[Member], spare: Member, transcript: Transcript
    ) -> None:
        self.members = list(members)
        self.spare = spare
        self.transcript = transcript
        self._program = program

    def start(self, command: str) -> Running:
        """Start a command given in shell syntax. `end` adds it to the transcript."""
        words = shlex.split(command)
        if not command.startswith("--endpoints="):
            words.insert(0, f"--endpoints={self.members[0].client_url}")
        if "--command-timeout" not in command:
            words = [*PATIENT, *words]
        return Running([self._program, *words], command)

    def end(self, running: Running, stdin: str = "", *, any_order: bool = False) -> str:
        """Wait for a command to exit and return its output. `any_order` ignores line order."""
        out, error = running.finish(stdin)
        self.transcript.add(running, out, error, any_order=any_order)
        return out.decode(errors="replace")

    def run(self, command: str, stdin: str = "", *, any_order: bool = False) -> str:
        return self.end(self.start(command), stdin, any_order=any_order)

    def each(self, commands: str) -> None:
        """Run one command per line."""
        for command in commands.strip().splitlines():
            self.run(command)


class Transcript:
    """Each step is a command with its stdout, stderr and exit code.

    `ids` names the known IDs, and `places` the addresses and directories.
    """

    def __init__(self, ids: Mapping[int, str], places: Mapping[str, str]) -> None:
        self._places = places
        self._names = dict(ids)
        self.text = ""

    def add(self, running: Running, out: bytes, error: str, *, any_order: bool) -> None:
        command = running.command
        printed = repr(_without_header(out)) if "-w protobuf" in command else out.decode()
        if "-w table" in command:
            # Column widths depend on the longest cell.
            printed = re.sub(r"([-─ ])\1+", r"\1", printed)
        command, *texts = map(self._comparable, (command, printed, error))
        if any_order:
            texts = list(map(_sorted, texts))
        texts.append(f"exit code {running.code}")
        self.text += "\n".join([f"$ {command}", *filter(None, texts), ""])

    def _comparable(self, text: str) -> str:
        for place, name in self._places.items():
            text = text.replace(place, name)
        text = ID.sub(self._name, text)
        for pattern, replacement in REPLACED:
            text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
        return text

    def _name(self, found: re.Match[str]) -> str:
        digits = found.group()
        # A small decimal ID can be as short as a hex ID.
        decimal = len(digits) > 16 or (digits.isdigit() and int(digits) in self._names)
        number = int(digits, 10 if decimal else 16)
        return self._names.setdefault(number, f"<id {len(self._names)}>")


def _without_header(message: bytes) -> bytes:
    """A protobuf response without its first field, the header, which holds IDs and the term."""
    return message[2 + message[1] :] if message[:1] == b"\x0a" else message


def _sorted(text: str) -> str:
    """Sort the lines, the objects of a JSON array, and the members of an initial cluster."""
    if text[:1] in ("{", "["):
        text = re.sub(r"(?<=\}),(?=\{)|\[(?=\{)|(?<=\})\]", "\n", text)
    text = re.sub(r'(?<=CLUSTER=")[^"]*', lambda found: ",".join(sorted(found[0].split(","))), text)
    return "\n".join(sorted(text.splitlines()))


def documented_flags() -> dict[str, list[str]]:
    """The flags of each command of etcdctl 3.7. The global flags are those of the command ""."""
    text = reference_output(RECORDINGS / "etcdctl_help.txt", lambda: "".join(_help_lines()))
    rows = (line.partition(":") for line in text.splitlines())
    return {command: flags.split() for command, _, flags in rows}


def _help_lines(*command: str) -> Iterator[str]:
    page = subprocess.check_output([REFERENCE.etcdctl, *command, "--help"], text=True)
    commands = re.findall(r"^  (?!etcdctl)([a-z][a-z-]*) +\w", page.partition("Usage:")[2], re.M)
    if not command:
        page = subprocess.check_output([REFERENCE.etcdctl, "options"], text=True)
    if not command or not commands:
        flags = re.findall(r"^ +(?:-\w,)? (--(?!help)[a-z-]+)", page, re.M)
        yield " ".join([f"{' '.join(command)}:", *flags]) + "\n"
    for name in commands:
        yield from _help_lines(*command, name)
