"""The `esker` command, except for `esker local` and `esker rehearse`: runs one member.

Exit status: 0 after a signal, 1 if the member failed to start or hit a fatal error, 2 if the
configuration is invalid.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

if __name__ == "__main__" and sys.argv[1:2] != ["recover"]:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The member's handler comes after the imports.

import msgspec
import uvloop

from esker.mvcc.errors import MvccError
from esker.node.activity.audit_file import AuditFile
from esker.node.api.version import API_VERSION, VERSION
from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import BootstrapError
from esker.node.identity.start import Memory, Restart
from esker.node.member.announcer import Announcer
from esker.node.member.client_port import new_client_port
from esker.node.member.lifecycle import run_member
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.runtime import interpreter, lifeline, logs
from esker.node.runtime.build import build_name
from esker.node.runtime.failpoint import Hit, UnknownFailpoint, read_failpoints
from esker.node.runtime.process import LimitTooLow, prepare_process
from esker.node.runtime.systemd import extend_start_timeout, notify_ready
from esker.node.server.site import import_http1
from esker.raft.core.errors import RaftError

log = logging.getLogger("esker")

_EXPECTED = (BootstrapError, RaftError, MvccError, OSError, ValueError)

_MEMORY = "_ESKER_MEMORY"
"""The environment variable that carries `Restart.memory` across the restart."""

_VERSIONS = f"""\
etcd Version: {API_VERSION}
esker Version: {VERSION}
esker Build: {build_name()}
This is esker, not etcd. It implements the API of the etcd version above."""
"""Scripts that were written for etcd parse the first line, and expect nothing else in it."""


def main() -> None:
    """Parse the command line and run the member."""
    arguments = sys.argv[1:]
    if sys.flags.optimize:
        sys.exit("esker: cannot run with assertions disabled (python -O)")
    if arguments[:1] in (["gateway"], ["grpc-proxy"]):
        print(f"esker: {arguments[0]} is not supported; use etcd's", file=sys.stderr)
        sys.exit(2)
    if arguments[:1] == ["recover"]:
        from esker.node.member.recover_command import main as recover

        sys.exit(recover(arguments[1:]))
    if arguments[:1] == ["help"] or not {"--help", "-help", "-h"}.isdisjoint(arguments):
        from esker.node.config.usage import usage

        _print(usage())
        return
    if arguments[:1] == ["version"] or not {"--version", "-version"}.isdisjoint(arguments):
        _print(_VERSIONS)
        return
    try:
        config = load(arguments, os.environ)
        hit = read_failpoints(os.environ)
    except ConfigError as error:
        for message in (*error.errors, *error.notes):
            print(f"esker: {message}", file=sys.stderr)
        sys.exit(2)
    except UnknownFailpoint as error:
        print(f"esker: {error}", file=sys.stderr)
        sys.exit(2)
    sys.exit(run(config, hit))


def _print(text: str) -> None:
    """Print `text`, and exit without a traceback if the reader, such as `head`, closes the pipe."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    print(text, flush=True)


def run(config: NodeConfig, hit: Hit) -> int:
    """Run a member until it gets a signal or fails. Return the exit status."""
    interpreter.tune()
    descriptor = os.environ.get(lifeline.VARIABLE)
    announcer = Announcer(lifeline.Lifeline(int(descriptor))) if descriptor else None
    try:
        prepare_process()
    except LimitTooLow as error:
        print(f"esker: {error}", file=sys.stderr)
        return 1
    try:
        logs.configure(
            level=config.log_level,
            outputs=config.log_outputs,
            node=config.name,
            json_lines=config.log_format == "json",
            rotation=config.log_rotation_config_json if config.enable_log_rotation else None,
        )
    except OSError as error:
        print(f"esker: --log-outputs: {logs.reason(error)}", file=sys.stderr)
        return 2
    try:
        audit = AuditFile(config.audit_log) if config.audit_log else None
    except OSError as error:
        print(f"esker: --audit-log: {logs.reason(error)}", file=sys.stderr)
        return 2
    for note in config.notes:
        log.warning(note)
    try:
        with ExitStack() as stack:
            if audit:
                stack.callback(audit.close)
            # This outlasts a restart, during which no handler is installed.
            stack.callback(signal.signal, signal.SIGHUP, signal.SIG_IGN)
            runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
            runner.run(_serve(config, hit, announcer, audit))
    except Restart as restart:
        log.warning("restarting", extra={"reason": str(restart)})
        logging.shutdown()
        environment = {**os.environ, _MEMORY: msgspec.json.encode(restart.memory).decode()}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
    except _EXPECTED as error:
        kind = "" if isinstance(error, OSError | BootstrapError) else f"{type(error).__name__}: "
        log.critical("exiting on error", extra={"error": f"{kind}{logs.reason(error)}"})
        return 1
    return 0


async def _serve(
    config: NodeConfig, hit: Hit, announcer: Announcer | None, audit: AuditFile | None
) -> None:
    shutdown = Shutdown()
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, _reopen_logs, audit)
    _on_stop_signal(_exit_during_startup)
    seams = Seams(hit=hit, port=partial(new_client_port, audit_file=audit))
    if announcer:
        seams = seams._replace(waiting_port=announcer.open_waiting_port)

    extending = asyncio.create_task(extend_start_timeout())

    def stop() -> None:
        extending.cancel()  # It would extend the timeout of the shutdown too.
        shutdown.stop()

    def opened(member: RunningMember) -> None:
        _on_stop_signal(stop)
        if announcer:
            announcer.follow(member.parts)

    def serving() -> None:
        extending.cancel()
        notify_ready()
        if announcer:
            announcer.serving()

    # A start that takes longer than this mostly waits, for peers or the disk.
    early_import = asyncio.get_running_loop().call_later(0.1, import_http1)
    try:
        await run_member(
            config,
            seams,
            shutdown,
            opened=opened,
            serving=serving,
            stopped=lambda: _on_stop_signal(_exit_during_startup),
            waiting_for=announcer.waiting if announcer else lambda _: None,
            memory=msgspec.json.decode(os.environ.pop(_MEMORY, "{}"), type=Memory),
        )
    finally:
        extending.cancel()
        early_import.cancel()  # The loop's threads are about to be shut down.


def _reopen_logs(audit: AuditFile | None) -> None:
    logs.reopen()
    if audit:
        audit.reopen()
    log.info("reopened the logs on SIGHUP")


def _on_stop_signal(handler: Callable[[], None]) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, handler)


def _exit_during_startup() -> None:
    """Exit immediately, for example while waiting to join a cluster. There are no clients yet, and
    the data on disk is crash-safe.
    """
    log.info("stopped during startup")
    os._exit(0)


if __name__ == "__main__":
    main()
