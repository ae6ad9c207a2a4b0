"""`lock` and `elect`.

Both use a session: a lease that this process keeps alive. If the process dies, the lease expires
and the lock or leadership passes to another client.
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
from esker.ctl.client import CallError, Client, b64, is_retryable, stream_with_retry, unb64
from esker.ctl.executable import user_environment
from esker.ctl.lease import renewals
from esker.ctl.options import ARGS, BAD_ARGUMENTS, Command, fail, new_client
from esker.ctl.output import emit_response

SESSION_SECONDS = 60
SIGNALED_COMMAND = 255
"""The exit code of `lock` when its command is killed by a signal."""


class Signaled(BaseException):
    """Raised on SIGINT or SIGTERM. A BaseException, so that error handlers do not catch it."""


class LeaseSession:
    """A lease kept alive by a background thread. `lost` is set once the lease is gone."""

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
            click.echo(f"failed to renew the lease: {error}", err=True)
        self.lost.set()

    def close(self) -> None:
        """Revoke the lease. If that fails, it simply expires."""
        with suppress(CallError):
            self._client.call("lease/revoke", {"ID": str(self.lease_id)})


@contextmanager
def _session(client: Client, ttl: int) -> Iterator[LeaseSession]:
    """Open a session and close it when the block exits, even on a signal."""
    previous = {signum: signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM)}
    for signum in previous:
        signal.signal(signum, _raise_signaled)
    session = None
    try:
        session = LeaseSession(client, ttl)
        yield session
    finally:
        for signum in previous:
            signal.signal(signum, signal.SIG_IGN)
        if session is not None:
            session.close()
        for signum, handler in previous.items():
            signal.signal(signum, handler)


def _raise_signaled(signum: int, frame: FrameType | None) -> None:
    raise Signaled


def _acquire(client: Client, path: str, body: Mapping[str, Any], session: LeaseSession) -> Any:
    """Send a blocking lock or campaign request, retrying if the member dies.

    A retry uses the same lease, so the client keeps its place in the queue.
    """
    untimed = client.with_settings(command_seconds=None)
    while True:
        if session.lost.is_set():
            fail("session expired")
        try:
            return untimed.call(path, body)
        except CallError as error:
            if not is_retryable(error):
                raise
            time.sleep(0.2)


@contextmanager
def _holding(
    client: Client, ttl: int, path: str, claim: Mapping[str, Any]
) -> Iterator[tuple[Any, LeaseSession]]:
    """Hold a lock or leadership for the duration of the block; yield the response and session.

    A signal while still waiting is an error. After that, it just ends the block.
    """
    response = None
    try:
        with _session(client, ttl) as session:
            response = _acquire(client, path, {**claim, "lease": str(session.lease_id)}, session)
            yield response, session
    except Signaled:
        if response is None:
            fail("context canceled")


# lock


@click.command("lock", cls=Command)
@ARGS
@click.option("--ttl", default=10, help="seconds until the lock is released if this process dies")
def lock(args: Sequence[str], ttl: int) -> None:
    """Hold a lock until interrupted, or while a command runs: lock <name> [command arg ...].

    The command receives the lock's key and revision in the environment variables ETCD_LOCK_KEY and
    ETCD_LOCK_REV.
    """
    if not args:
        fail("lock takes a lock name argument and an optional command to execute", BAD_ARGUMENTS)
    name, *command = args
    client = new_client(table=bool(command))
    with _holding(client, ttl, "lock/lock", {"name": b64(os.fsencode(name))}) as (
        response,
        session,
    ):
        if command:
            _run(command, response)
        else:
            _show_key(client, response["key"])
            session.lost.wait()
            fail("session expired")


def _run(command: Sequence[str], response: Mapping[str, Any]) -> None:
    """Run a command under the lock. On a signal, terminate the command and wait for it."""
    if shutil.which(command[0]) is None:
        fail(f'exec: "{command[0]}": executable file not found in $PATH')
    extra = {
        b"ETCD_LOCK_KEY": unb64(response["key"]),
        b"ETCD_LOCK_REV": str(response["header"]["revision"]).encode(),
    }
    inherited = {os.fsencode(name): os.fsencode(text) for name, text in user_environment().items()}
    with subprocess.Popen(command, env={**inherited, **extra}) as process:
        try:
            code = process.wait()
        except Signaled:
            process.terminate()
            code = process.wait()
    if code > 0:
        fail(f"exit status {code}", code)
    if code < 0:
        fail(f"signal: {signal.strsignal(-code)}".lower(), SIGNALED_COMMAND)


def _show_key(client: Client, key: str) -> None:
    """Print the lock or leader key as `get` would."""
    _show(client.call("kv/range", {"key": key}))


def _show(response: Mapping[str, Any]) -> None:
    emit_response("RangeResponse", response, kv.get_lines(response), kv.get_fields(response))


# elect


@click.command("elect", cls=Command)
@ARGS
@click.option("-l", "--listen", is_flag=True, help="observe the election without campaigning")
def elect(args: Sequence[str], listen: bool) -> None:
    """Campaign in an election and lead until interrupted: elect <name> <proposal>."""
    if not 1 <= len(args) <= 2:
        message = "elect takes one election name argument and an optional proposal argument"
        fail(message, BAD_ARGUMENTS)
    if listen and len(args) == 2:
        fail("proposal given but -l is set", BAD_ARGUMENTS)
    if not listen and len(args) == 1:
        fail("no proposal argument but -l not set", BAD_ARGUMENTS)
    name, *proposal = map(os.fsencode, args)
    if listen:
        _observe(name)
    else:
        _campaign(name, proposal[0])


def _campaign(name: bytes, proposal: bytes) -> None:
    client = new_client(table=False)
    claim = {"name": b64(name), "value": b64(proposal)}
    with _holding(client, SESSION_SECONDS, "election/campaign", claim) as (response, session):
        _show_key(client, response["leader"]["key"])
        session.lost.wait()
        fail("elect: session expired")


def _observe(name: bytes) -> None:
    """Print each new leader once, even across reconnects."""
    seen = None
    client = new_client(no_deadline=True, table=False)
    try:
        for response in stream_with_retry(
            client, "election/observe", lambda: [{"name": b64(name)}]
        ):
            pair = response["kv"]
            state = (pair["key"], pair["mod_revision"])
            if state != seen:
                seen = state
                _show({"header": response["header"], "kvs": [pair]})
    except KeyboardInterrupt:
        return
