"""`esker local`: runs a whole cluster on this machine, to try esker out and to develop clients for
it.

Each member is a child process. Without a configuration file there are three members. A file names
other members with their client and peer URLs, and flags for all of them. An example is
`cluster-configs/local.toml`. The command line takes the flags of a member, too.

The data of a member are in `<data-dir>/<name>`, and its output is in `<data-dir>/<name>.log`. A
member that ends is started again after a pause. The pause doubles each time. Ctrl-C or SIGTERM
stops all members in order.
"""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.parse import urlsplit

import click
from rich.console import Console
from rich.table import Table

from esker.ctl.client import CallError, Client, Settings, b64, unb64
from esker.node.config.load import ConfigError, load
from esker.node.config.settings import READERS
from esker.node.config.sources import RawSettings, read_arguments
from esker.node.runtime.interpreter import environment

DEFAULT_TABLE: Mapping[str, Any] = {
    "flags": {"initial-cluster-token": "esker-local"},
    "members": {
        f"n{number}": {
            "client": f"http://127.0.0.1:{port}2379",
            "peer": f"http://127.0.0.1:{port}2380",
        }
        for number, port in ((1, ""), (2, "2"), (3, "3"))
    },
}
"""The cluster without a configuration file."""
OF_ONE_MEMBER = {
    *("name", "data-dir", "wal-dir", "config-file", "initial-cluster", "initial-cluster-state"),
    *("listen-client-urls", "advertise-client-urls", "listen-client-http-urls"),
    *("listen-peer-urls", "initial-advertise-peer-urls", "listen-metrics-urls"),
}
"""The flags that no two members can have in common."""
START_SECONDS = 30.0
STOP_SECONDS = 20.0
POLL_SECONDS = 0.2
ROLE_SECONDS = 2.0
PAUSE_FIRST_SECONDS = 0.5
PAUSE_MAX_SECONDS = 15.0
SETTLED_SECONDS = 30.0
"""After a member has run for this long, the pause before its next start is short again."""

console = Console(highlight=False, width=max(120, shutil.get_terminal_size().columns))


class LocalError(Exception):
    """The cluster cannot be started. The text gives the reasons, in one or more lines."""


@dataclass
class Child:
    """A member of the cluster: its command line, and the process that runs it."""

    name: str
    client_url: str
    peer_url: str
    data_dir: Path
    arguments: list[str]
    process: subprocess.Popen[bytes] | None = None
    started_at: float = 0.0
    pause_seconds: float = PAUSE_FIRST_SECONDS
    restart_at: float | None = None
    client: Client = field(init=False)

    def __post_init__(self) -> None:
        self.client = Client(Settings(endpoints=(self.client_url,), command_seconds=3.0))

    @property
    def log_path(self) -> Path:
        return self.data_dir.with_suffix(".log")

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        with self.log_path.open("ab") as log:
            # Start the process in a new session. Then Ctrl-C in the terminal reaches only this
            # program, which stops the members in order.
            self.process = subprocess.Popen(
                # With -P, a directory `node` in the working directory is not taken for the program.
                [sys.executable, "-P", "-m", "esker", *self.arguments],
                env={name: text for name, text in environment().items() if name[:5] != "ETCD_"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.started_at = time.monotonic()
        self.restart_at = None

    def role(self) -> str:
        """Return the role that the member reports, or another word if it does not answer."""
        try:
            status = self.client.call("maintenance/status", {})
        except CallError:
            return "starting" if self.running else "down"
        member, leader = int(status["header"]["member_id"]), int(status.get("leader", 0))
        if not leader:
            return "no leader"
        return "leader" if member == leader else "follower"

    def last_words(self) -> str:
        return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-5:])


def read_flags(arguments: Sequence[str]) -> dict[str, str]:
    """Return the flags for all members from the command line. Raises LocalError with all faults."""
    given = RawSettings(READERS)
    read_arguments(given, arguments)
    found = {name: text for name, (text, _) in (given.values | given.unused).items()}
    own = [f"--{name} differs from member to member" for name in found if name in OF_ONE_MEMBER]
    if faults := given.errors + own:
        raise LocalError("\n".join(faults))
    return found


def read_members(
    path: Path | None, data_dir: Path, more_flags: Mapping[str, str] = MappingProxyType({})
) -> list[Child]:
    """Return the members that a file describes, or the usual three members without a file.

    `more_flags` have priority over the flags in the file. Raises LocalError with all faults.
    """
    table = DEFAULT_TABLE if path is None else _read_table(path)
    unknown = table.keys() - {"flags", "members"}
    if unknown:
        raise LocalError(f"{path}: unknown tables {', '.join(sorted(unknown))}")
    members, flags = table.get("members", {}), {**table.get("flags", {}), **more_flags}
    if not members:
        raise LocalError(f"{path}: [members] names nobody")
    for name, urls in members.items():
        if not isinstance(urls, dict) or urls.keys() != {"client", "peer"}:
            raise LocalError(f'{path}: {name} must be {{ client = "URL", peer = "URL" }}')
    children = [_child(name, members, flags, data_dir) for name in members]
    faults = [fault for child in children for fault in _faults(child)]
    if faults:
        raise LocalError("\n".join(dict.fromkeys(faults)))
    return children


def _read_table(path: Path) -> Mapping[str, Any]:
    try:
        return tomllib.loads(path.read_text())
    except OSError as error:
        raise LocalError(f"cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise LocalError(f"cannot read {path}: {error}") from error


def _child(
    name: str, members: Mapping[str, Mapping[str, str]], flags: Mapping[str, object], data_dir: Path
) -> Child:
    client, peer = members[name]["client"], members[name]["peer"]
    own = {
        **flags,
        "name": name,
        "data-dir": str(data_dir / name),
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": ",".join(f"{each}={urls['peer']}" for each, urls in members.items()),
    }
    return Child(name, client, peer, data_dir / name, [f"--{key}={own[key]}" for key in own])


def _faults(child: Child) -> list[str]:
    try:
        load(child.arguments, {})
    except ConfigError as error:
        return [f"{child.name}: {fault}" for fault in error.errors]
    return []


class Supervisor:
    """Starts the members, restarts them when they end, and stops them. It reports all this on
    the console.
    """

    def __init__(self, children: Sequence[Child]) -> None:
        self.children = children
        self.stopping = False

    def start(self, *, fresh: bool = False) -> None:
        """Start all members, and wait until all are healthy. Raises LocalError if this fails; then
        no member is running.

        With `fresh`, delete the data of earlier runs first. This cannot delete the data of a
        running cluster, because its ports are in use, and that is checked before.
        """
        for url in (url for child in self.children for url in (child.client_url, child.peer_url)):
            _check_free(url)
        for child in self.children:
            if fresh:
                shutil.rmtree(child.data_dir, ignore_errors=True)
            child.data_dir.mkdir(parents=True, exist_ok=True)
            child.start()
        try:
            self._wait_healthy()
        except BaseException:
            self.stop()
            raise

    def _wait_healthy(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        waiting = list(self.children)
        while waiting and not self.stopping:
            for child in waiting:
                if not child.running:
                    raise LocalError(f"{child.name} did not start:\n{child.last_words()}")
            waiting = [child for child in waiting if child.role() not in ("leader", "follower")]
            if waiting and time.monotonic() > deadline:
                names = ", ".join(child.name for child in waiting)
                raise LocalError(f"not ready after {START_SECONDS:g} s: {names}; see their logs")
            time.sleep(POLL_SECONDS if waiting else 0)

    def table(self) -> Table:
        table = Table(title="esker, a cluster on this machine")
        for title in ("name", "role", "client URL", "peer URL", "pid", "data"):
            table.add_column(title, overflow="fold")
        for child in self.children:
            pid = str(child.process.pid) if child.process is not None else ""
            urls = (child.client_url, child.peer_url)
            table.add_row(child.name, child.role(), *urls, pid, str(child.data_dir))
        return table

    def watch(self) -> None:
        """Restart members that have ended, and report each new leader, until `stopping` is set."""
        leader = self._leader()
        look_at = time.monotonic() + ROLE_SECONDS
        while not self.stopping:
            now = time.monotonic()
            for child in self.children:
                self._tend(child, now)
            if now >= look_at:
                look_at = now + ROLE_SECONDS
                found = self._leader()
                if found and found != leader:
                    console.print(f"{found} is the leader now")
                    leader = found
            time.sleep(POLL_SECONDS)

    def _leader(self) -> str:
        return next((child.name for child in self.children if child.role() == "leader"), "")

    def _tend(self, child: Child, now: float) -> None:
        if child.running:
            return
        if child.restart_at is None:
            assert child.process is not None
            if now - child.started_at > SETTLED_SECONDS:
                child.pause_seconds = PAUSE_FIRST_SECONDS
            child.restart_at = now + child.pause_seconds
            console.print(
                f"{child.name} ended ({_ending(child.process.returncode)});"
                f" starting it again in {child.pause_seconds:g} s, its log is {child.log_path}"
            )
            child.pause_seconds = min(child.pause_seconds * 2, PAUSE_MAX_SECONDS)
        elif now >= child.restart_at:
            child.start()
            assert child.process is not None
            console.print(f"{child.name} is started again, pid {child.process.pid}")

    def stop(self) -> None:
        """Stop the members one after the other with SIGTERM, so that the leader can hand its
        leadership over. Kill a member that does not stop in time.
        """
        for child in self.children:
            if child.process is None or not child.running:
                continue
            child.process.send_signal(signal.SIGTERM)
            try:
                child.process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                console.print(f"{child.name} does not stop, killing it")
                child.process.kill()
                child.process.wait()


def _check_free(url: str) -> None:
    """Raise LocalError if another process listens at `url`. Without this check the error would
    only be in the log file of the member.
    """
    parts = urlsplit(url)
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((parts.hostname, parts.port))
        except OSError as error:
            raise LocalError(f"cannot listen on {url}: {error.strerror}") from error


def _ending(code: int) -> str:
    return f"exit code {code}" if code >= 0 else f"killed by {signal.Signals(-code).name}"


def demonstrate(children: Sequence[Child]) -> None:
    """Write a key through the first member, read it from the last member, and print both."""
    first, last = children[0], children[-1]
    body = {"key": b64(b"greeting"), "value": b64(b"hello from esker")}
    revision = first.client.call("kv/put", body)["header"]["revision"]
    console.print(f"put greeting through {first.name}: revision {revision}")
    found = last.client.call("kv/range", {"key": b64(b"greeting")})["kvs"][0]
    console.print(f"get greeting from {last.name}: {unb64(found['value']).decode()}")


@click.command(
    "local",
    context_settings={"help_option_names": ["-h", "--help"], "ignore_unknown_options": True},
    options_metavar="[OPTIONS] [FLAGS OF A MEMBER]",
)
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    help="TOML file with other members, and flags for all of them",
)
@click.option("--data-dir", type=click.Path(path_type=Path), help="where the data goes [data]")
@click.option("--fresh", is_flag=True, help="forget what earlier runs left")
@click.option("--demo", is_flag=True, help="start, write, read, stop; data is not kept")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED, metavar="")
def command(
    path: Path | None, data_dir: Path | None, fresh: bool, demo: bool, flags: Sequence[str]
) -> int:
    """Run a cluster of three members on this machine.

    Flags of a member, such as --log-level=debug, are given to each member. `esker --help` lists
    them.
    """
    with _directory(data_dir, demo) as root:
        try:
            children = read_members(path, root, read_flags(flags))
            supervisor = Supervisor(children)
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, lambda *_: setattr(supervisor, "stopping", True))
            supervisor.start(fresh=fresh)
        except LocalError as error:
            click.echo(f"esker local: {error}", err=True)
            return 1
        try:
            return _run(supervisor, demo)
        finally:
            supervisor.stop()


def _run(supervisor: Supervisor, demo: bool) -> int:
    console.print(supervisor.table())
    if demo:
        try:
            demonstrate(supervisor.children)
        except (CallError, LookupError) as error:
            click.echo(f"esker local: the demonstration failed: {error}", err=True)
            return 1
        return 0
    endpoints = ",".join(child.client_url for child in supervisor.children)
    console.print(f"export ESKERCTL_ENDPOINTS={endpoints}", soft_wrap=True)
    console.print(f"The web console: {supervisor.children[0].client_url}/ui/", soft_wrap=True)
    console.print("Ctrl-C stops the cluster; its data stays until a start with --fresh.")
    supervisor.watch()
    console.print("stopping")
    return 0


@contextmanager
def _directory(data_dir: Path | None, demo: bool) -> Iterator[Path]:
    """Return the directory for the data, and create it if necessary. A demonstration without a
    given directory gets a temporary directory.
    """
    if demo and data_dir is None:
        with tempfile.TemporaryDirectory(prefix="esker-demo-") as passing:
            yield Path(passing)
        return
    root = data_dir or Path("data")
    root.mkdir(parents=True, exist_ok=True)
    yield root


def main(arguments: Sequence[str]) -> int:
    """Run `esker local` with these arguments. Return the exit code."""
    try:
        code: object = command.main(list(arguments), prog_name="esker local", standalone_mode=False)
    except click.ClickException as error:
        click.echo(f"esker local: {error.format_message()}", err=True)
        return 2
    return code if isinstance(code, int) else 0
