"""`lock` and `elect`.

Both use a session: a lease that this process keeps alive. If the process dies, the lease expires
and the lock or leadership passes to another client.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from types import FrameType

import click

from esker.client import BlockingClient, BlockingLock, LockLost, op, rpcs
from esker.ctl.executable import user_environment
from esker.ctl.options import ARGS, BAD_ARGUMENTS, fail, new_client
from esker.ctl.parsing import Command
from esker.ctl.supervision import Supervised
from esker.ctl.views.kv import show
from esker.protocol.messages import RangeResponse

SESSION_SECONDS = 60
SIGNALED_COMMAND = 255
"""The exit code of `lock` when its command is killed by a signal."""
_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Signaled(BaseException):
    """Raised on SIGINT or SIGTERM. A BaseException, so that error handlers do not catch it."""


@contextmanager
def _holding(claim: AbstractContextManager[BlockingLock], expired: str) -> Iterator[BlockingLock]:
    """Hold a lock or a leadership during the block. If it is lost, fail with `expired`.

    A signal while still waiting is an error. After that, it just ends the block.
    """
    previous = {signum: signal.signal(signum, _raise_signaled) for signum in _SIGNALS}
    held = None
    try:
        with claim as held:
            yield held
    except Signaled:
        if held is None:
            fail("context canceled")
    except LockLost:
        fail(expired)
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, handler)


def _raise_signaled(signum: int, frame: FrameType | None) -> None:
    for each in _SIGNALS:
        signal.signal(each, signal.SIG_IGN)  # A second signal must not interrupt the release.
    raise Signaled


@click.command("lock", cls=Command)
@ARGS
@click.option(
    "--ttl", default=10, help="seconds until the lock is released if this process dies [10]"
)
def lock(args: Sequence[str], ttl: int) -> None:
    """Hold a lock until interrupted, or while a command runs: lock <name> [command arg ...].

    The command receives the lock's key and revision in the environment variables ETCD_LOCK_KEY and
    ETCD_LOCK_REV. If the lock is lost or this process is killed, the command and its descendants
    get SIGTERM, and SIGKILL half a second later.
    """
    if not args:
        fail("lock takes a lock name argument and an optional command to execute", BAD_ARGUMENTS)
    name, *command = args
    client = new_client(table=bool(command))
    has_run = False
    with _holding(client.lock(os.fsencode(name), ttl=ttl), "session expired") as held:
        if command:
            _run(command, held)
            has_run = True
        else:
            _show_and_wait(client, held)
    if command and not has_run:  # The signal came before the command had started.
        fail("context canceled")


def _run(command: Sequence[str], held: BlockingLock) -> None:
    """Run a command under the lock. On a signal, terminate the command and wait for it."""
    if shutil.which(command[0]) is None:
        fail(f'exec: "{command[0]}": executable file not found in $PATH')
    extra = {
        b"ETCD_LOCK_KEY": held.key,
        b"ETCD_LOCK_REV": b"%d" % held.acquired_revision,
    }
    inherited = {os.fsencode(name): os.fsencode(text) for name, text in user_environment().items()}
    with Supervised(command, {**inherited, **extra}) as process:
        try:
            code = process.wait(held.check)
        except Signaled:
            process.terminate()
            code = process.wait(held.check)
        except OSError as error:
            fail(f"exec: {command[0]}: {error}")
    if code > 0:
        fail(f"exit status {code}", code)
    if code < 0:
        fail(f"signal: {signal.strsignal(-code)}".lower(), SIGNALED_COMMAND)


def _show_and_wait(client: BlockingClient, held: BlockingLock) -> None:
    show(client.call(rpcs.RANGE, op.get(held.key)))
    held.wait()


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
    client = new_client(table=False)
    if listen:
        with suppress(KeyboardInterrupt):
            for response in client.observe(name):
                show(RangeResponse(response.revision, [response.kv], header=response.header))
        return
    claim = client.campaign(name, proposal[0], ttl=SESSION_SECONDS)
    with _holding(claim, "elect: session expired") as held:
        _show_and_wait(client, held)
