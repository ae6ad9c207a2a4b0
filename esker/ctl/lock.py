"""The commands `lock` and `elect`: hold a lock, or lead an election.

Both use a session, which is a lease that this process renews. If the process dies, the lease ends,
and another client can get the lock or the leadership.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

import click

from esker.ctl import kv
from esker.ctl.client import CallError, Client, b64, lasting, passes, unb64
from esker.ctl.lease import renewals
from esker.ctl.options import BAD_ARGUMENTS, WORDS, Command, client, fail
from esker.ctl.output import emit_answer

SESSION_SECONDS = 60
SIGNALED_COMMAND = 255
"""The exit code of `lock` if a signal has ended its command."""


class Signaled(BaseException):
    """Raised when the process gets SIGINT or SIGTERM. It is a BaseException, so that error
    handlers do not catch it.
    """


class RenewedLease:
    """A lease that a separate thread renews. `lost` is set when the lease has ended."""

    def __init__(self, client: Client, ttl: int) -> None:
        self._client = client
        self.lease_id = int(client.call("lease/grant", {"TTL": ttl})["ID"])
        self.lost = threading.Event()
        threading.Thread(target=self._renew, daemon=True).start()

    def _renew(self) -> None:
        try:
            for _ in renewals(self._client, self.lease_id):
                pass
        except CallError as error:
            click.echo(f"the lease could not be renewed: {error}", err=True)
        self.lost.set()

    def end(self) -> None:
        """Revoke the lease. If no member answers, the lease ends when its time is over."""
        with suppress(CallError):
            self._client.call("lease/revoke", {"ID": str(self.lease_id)})


@contextmanager
def _session(caller: Client, ttl: int) -> Iterator[RenewedLease]:
    """Open a session that ends with the `with` block, even after a signal."""
    previous = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    for number in previous:
        signal.signal(number, _raise_signaled)
    session = None
    try:
        session = RenewedLease(caller, ttl)
        yield session
    finally:
        for number in previous:
            signal.signal(number, signal.SIG_IGN)
        if session is not None:
            session.end()
        for number, handler in previous.items():
            signal.signal(number, handler)


def _raise_signaled(number: int, frame: FrameType | None) -> None:
    raise Signaled


def _acquired(caller: Client, path: str, body: Mapping[str, Any], session: RenewedLease) -> Any:
    """Return the answer to a call that waits in a queue.

    If the member dies before it answers, repeat the call. The lease is still the same, so the
    client keeps its position in the queue.
    """
    patient = caller.changed(command_seconds=None)
    while True:
        if session.lost.is_set():
            fail("session expired")
        try:
            return patient.call(path, body)
        except CallError as error:
            if not passes(error):
                raise
            time.sleep(0.2)


@contextmanager
def _holding(
    caller: Client, ttl: int, path: str, claim: Mapping[str, Any]
) -> Iterator[tuple[Any, RenewedLease]]:
    """Hold a lock or the leadership during the `with` block, which gets the answer and the session.

    A signal is an error while the client still waits. A later signal only ends the block.
    """
    answer = None
    try:
        with _session(caller, ttl) as session:
            answer = _acquired(caller, path, {**claim, "lease": str(session.lease_id)}, session)
            yield answer, session
    except Signaled:
        if answer is None:
            fail("context canceled")


# lock


@click.command("lock", cls=Command)
@WORDS
@click.option(
    "--ttl", default=10, help="longest time in seconds that the lock survives this process"
)
def lock(words: Sequence[str], ttl: int) -> None:
    """Hold a lock until interrupted, or while a command runs: lock <name> [command arg ...].

    The command gets the key of the lock and its revision in the environment variables ETCD_LOCK_KEY
    and ETCD_LOCK_REV.
    """
    if not words:
        fail("lock takes a lock name argument and an optional command to execute", BAD_ARGUMENTS)
    name, *command = words
    caller = client(table=bool(command))
    with _holding(caller, ttl, "lock/lock", {"name": b64(os.fsencode(name))}) as (answer, session):
        if command:
            _run(command, answer)
        else:
            _show_key(caller, answer["key"])
            session.lost.wait()
            fail("session expired")


def _run(command: Sequence[str], answer: Mapping[str, Any]) -> None:
    """Run a command while this process holds the lock. After a signal, ask the command to end,
    and wait until it has ended.
    """
    if shutil.which(command[0]) is None:
        fail(f'exec: "{command[0]}": executable file not found in $PATH')
    extra = {
        b"ETCD_LOCK_KEY": unb64(answer["key"]),
        b"ETCD_LOCK_REV": str(answer["header"]["revision"]).encode(),
    }
    with subprocess.Popen(command, env={**os.environb, **extra}) as process:
        try:
            code = process.wait()
        except Signaled:
            process.terminate()
            code = process.wait()
    if code > 0:
        fail(f"exit status {code}", code)
    if code < 0:
        fail(f"signal: {signal.strsignal(-code)}".lower(), SIGNALED_COMMAND)


def _show_key(caller: Client, key: str) -> None:
    """Show the key of the lock or of the leader, in the form of the command `get`."""
    _show(caller.call("kv/range", {"key": key}))


def _show(answer: Mapping[str, Any]) -> None:
    emit_answer("RangeResponse", answer, kv.get_lines(answer), kv.get_fields(answer))


# elect


@click.command("elect", cls=Command)
@WORDS
@click.option("-l", "--listen", is_flag=True, help="only show the leaders")
def elect(words: Sequence[str], listen: bool) -> None:
    """Take part in an election, and lead until interrupted: elect <name> <proposal>."""
    if not 1 <= len(words) <= 2:
        message = "elect takes one election name argument and an optional proposal argument"
        fail(message, BAD_ARGUMENTS)
    if listen and len(words) == 2:
        fail("proposal given but -l is set", BAD_ARGUMENTS)
    if not listen and len(words) == 1:
        fail("no proposal argument but -l not set", BAD_ARGUMENTS)
    name, *proposal = map(os.fsencode, words)
    if listen:
        _observe(name)
    else:
        _campaign(name, proposal[0])


def _campaign(name: bytes, proposal: bytes) -> None:
    caller = client(table=False)
    claim = {"name": b64(name), "value": b64(proposal)}
    with _holding(caller, SESSION_SECONDS, "election/campaign", claim) as (answer, session):
        _show_key(caller, answer["leader"]["key"])
        session.lost.wait()
        fail("elect: session expired")


def _observe(name: bytes) -> None:
    """Show each new leader once, even if the connection breaks in between."""
    seen = None
    caller = client(patient=True, table=False)
    try:
        for answer in lasting(caller, "election/observe", lambda: [{"name": b64(name)}]):
            pair = answer["kv"]
            state = (pair["key"], pair["mod_revision"])
            if state != seen:
                seen = state
                _show({"header": answer["header"], "kvs": [pair]})
    except KeyboardInterrupt:
        return
