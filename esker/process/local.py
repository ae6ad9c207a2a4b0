"""`esker local`: runs a whole cluster on this machine, for trying esker and developing clients.

By default there are three members. A configuration file (see `cluster-configs/local.toml`) can list
other members and flags for all of them; member flags are also accepted on the command line.

Each member is a child process with its data in `<data-dir>/<name>` and its output in
`<data-dir>/<name>.log`. A member that exits is restarted with exponential backoff. Ctrl-C or
SIGTERM shuts the members down gracefully, one at a time.
"""

from __future__ import annotations

import json
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.parse import urlsplit

import click
from rich.console import Console
from rich.table import Table

from esker.client import BlockingClient, Error, connect_blocking, rpcs
from esker.client.probes import read_page
from esker.node.config.load import ConfigError, load
from esker.node.config.sources import RawSettings, read_arguments
from esker.process.launcher import MemberProcess, initial_cluster
from esker.process.restarts import RestartLoop, describe_end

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
"""The default cluster."""
PER_MEMBER_FLAGS = {
    *("name", "data-dir", "wal-dir", "config-file", "initial-cluster", "initial-cluster-state"),
    *("listen-client-urls", "advertise-client-urls", "listen-client-http-urls"),
    *("listen-peer-urls", "initial-advertise-peer-urls", "listen-metrics-urls"),
}
"""Flags that members cannot share."""
START_SECONDS = 30.0
POLL_SECONDS = 0.2
LEADER_POLL_SECONDS = 2.0

Repairs = Mapping[str, Mapping[str, int]]
"""`repairs` in /debug/vars: by peer URL, their `count` and whether one is `active`."""
NO_REPAIR = {"count": 0, "active": False}

console = Console(highlight=False, width=max(120, shutil.get_terminal_size().columns))


class LocalError(Exception):
    """The cluster cannot be started. The message has one reason per line."""


class Child(MemberProcess):
    def __init__(self, name: str, urls: Mapping[str, str], root: Path) -> None:
        super().__init__(
            name,
            client_url=urls["client"],
            peer_url=urls["peer"],
            data_dir=root / name,
            log_path=root / f"{name}.log",
        )
        self.restarts = RestartLoop(self, self._start, self._ended)

    @cached_property
    def client(self) -> BlockingClient:
        return connect_blocking(self.client_url, timeout=3.0, retry_timeout=0)

    def _start(self) -> None:
        is_restart = self.process is not None
        self.launch()
        if is_restart and self.process:
            console.print(f"{self.name} restarted, pid {self.process.pid}")

    def _ended(self, cause: int | OSError, delay: float) -> None:
        console.print(
            f"{self.name} exited ({describe_end(cause)}); restarting in {delay:g} s"
            f" (log: {self.log_path})"
        )

    def last_warning(self) -> str:
        """The latest log line that says what it is waiting for, or else where its log is."""
        lines = [line for line in self.log_tail(200).splitlines() if "waiting for" in line]
        return lines[-1] if lines else f"see {self.log_path}"

    def role(self) -> str:
        """Return the role that the member reports, or "starting" or "down" if it is unreachable."""
        try:
            status = self.client.call(rpcs.STATUS)
        except Error:
            return "starting" if self.running else "down"
        if not status.leader:
            return "no leader"
        return "leader" if status.header.member_id == status.leader else "follower"


def read_flags(arguments: Sequence[str]) -> dict[str, str]:
    """Parse the member flags on the command line. Raises LocalError listing every problem."""
    given = RawSettings()
    read_arguments(given, arguments)
    found = {name: text for name, (text, _) in (given.values | given.unused).items()}
    own = [
        f"--{name} cannot be shared by all members" for name in found if name in PER_MEMBER_FLAGS
    ]
    if errors := given.errors + own:
        raise LocalError("\n".join(errors))
    return found


def read_members(
    path: Path | None, data_dir: Path, overrides: Mapping[str, str] = MappingProxyType({})
) -> list[Child]:
    """Return the members that a file describes, or the default three if `path` is None.

    `overrides` take precedence over the file's flags. Raises LocalError listing every problem.
    """
    table = DEFAULT_TABLE if path is None else _read_table(path)
    unknown = table.keys() - {"flags", "members"}
    if unknown:
        raise LocalError(f"{path}: unknown tables {', '.join(sorted(unknown))}")
    members, flags = table.get("members", {}), {**table.get("flags", {}), **overrides}
    if not members:
        raise LocalError(f"{path}: [members] is empty")
    for name, urls in members.items():
        if not isinstance(urls, dict) or urls.keys() != {"client", "peer"}:
            raise LocalError(f'{path}: {name} must be {{ client = "URL", peer = "URL" }}')
    children = [Child(name, urls, data_dir) for name, urls in members.items()]
    shared = {name: str(value) for name, value in flags.items()}
    shared["initial-cluster"] = initial_cluster(children)
    errors = []
    for child in children:
        child.flags = shared | child.identity_flags()
        try:
            load(child.options(), {})
        except ConfigError as error:
            errors += [f"{child.name}: {message}" for message in error.errors]
    if errors:
        raise LocalError("\n".join(dict.fromkeys(errors)))
    return children


def _read_table(path: Path) -> Mapping[str, Any]:
    try:
        return tomllib.loads(path.read_text("utf-8-sig"))
    except OSError as error:
        raise LocalError(f"cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise LocalError(f"cannot read {path}: {error}") from error


def _repairs(leader: Child | None) -> Repairs:
    """The leader's record of repairs, by peer URL. Empty if there is no leader."""
    if leader is not None:
        with suppress(Error):
            page = read_page(leader.client.settings, leader.client_url, "/debug/vars")
            return dict(json.loads(page)["repairs"])
    return {}


class LocalCluster:
    """Starts, restarts and stops the members, and reports what it does on the console."""

    def __init__(self, children: Sequence[Child]) -> None:
        self.children = children
        self.stopping = False

    def start(self, *, fresh: bool = False) -> None:
        """Start all members and wait until they are healthy, or stop them and raise LocalError.

        `fresh` first deletes the data of earlier runs. The ports are checked before that, so the
        data of a running cluster is never deleted.
        """
        for url in (url for child in self.children for url in (child.client_url, child.peer_url)):
            _check_free(url)
        for child in self.children:
            if fresh:
                shutil.rmtree(child.data_dir, ignore_errors=True)
            child.data_dir.mkdir(parents=True, exist_ok=True)
            child.restarts.step()
        try:
            self._wait_healthy()
        except BaseException:
            self.stop()
            raise

    def _wait_healthy(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not self.stopping and (
            waiting := [child for child in self.children if not child.progress().is_ready]
        ):
            for child in self.children:
                if not child.running:
                    raise LocalError(f"{child.name} did not start:\n{child.log_tail(5)}")
            if time.monotonic() > deadline:
                reasons = "".join(f"\n{child.name}: {child.last_warning()}" for child in waiting)
                raise LocalError(f"not ready after {START_SECONDS:g} s:{reasons}")
            waiting[0].wait_until(lambda progress: progress.is_ready, POLL_SECONDS)

    def table(self) -> Table:
        table = Table(title="esker, a cluster on this machine")
        for title in ("name", "role", "client URL", "peer URL", "pid", "data"):
            table.add_column(title, overflow="fold")
        repairs = _repairs(self._leader())
        for child in self.children:
            role = child.role()
            if repair := repairs.get(child.peer_url):
                role += ", under repair" if repair["active"] else f", repairs: {repair['count']}"
            pid = str(child.process.pid) if child.process is not None else ""
            urls = (child.client_url, child.peer_url)
            table.add_row(child.name, role, *urls, pid, str(child.data_dir))
        return table

    def watch(self) -> None:
        """Restart members that exit, and report leader changes and repairs, until `stopping`."""
        leader = self._leader()
        repairs = _repairs(leader)
        next_poll = time.monotonic() + LEADER_POLL_SECONDS
        while not self.stopping:
            now = time.monotonic()
            for child in self.children:
                child.restarts.step()
            if now >= next_poll:
                next_poll = now + LEADER_POLL_SECONDS
                found = self._leader()
                before, repairs = repairs, _repairs(found) or repairs
                self._report_repairs(before, repairs)
                if found is not None and found is not leader:
                    console.print(f"{found.name} is now the leader")
                    leader = found
            time.sleep(POLL_SECONDS)

    def _report_repairs(self, before: Repairs, now: Repairs) -> None:
        for child in self.children:
            old = before.get(child.peer_url, NO_REPAIR)
            new = now.get(child.peer_url, old)
            if new["count"] > old["count"]:
                console.print(f"{child.name} needs a fresh copy; repairing (log: {child.log_path})")
            if new != old and not new["active"]:
                console.print(f"{child.name} is repaired")

    def _leader(self) -> Child | None:
        return next((child for child in self.children if child.role() == "leader"), None)

    def stop(self) -> None:
        """Stop the members one at a time, so that the leader can transfer its leadership."""
        for child in self.children:
            try:
                if child.running:
                    child.stop()
            except subprocess.TimeoutExpired:
                console.print(f"{child.name} did not stop in time; killing it")
            finally:
                child.kill()
                child.client.close()


def _check_free(url: str) -> None:
    """Raise LocalError if `url` is in use. Otherwise only the member's log would say so."""
    parts = urlsplit(url)
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((parts.hostname, parts.port))
        except OSError as error:
            raise LocalError(f"cannot listen on {url}: {error.strerror}") from error


def demonstrate(children: Sequence[Child]) -> None:
    """Write a key through the first member, read it from the last member, and print both."""
    first, last = children[0], children[-1]
    written = first.client.with_options(retry_timeout=5).put("greeting", "hello from esker")
    console.print(f"put greeting through {first.name}: revision {written.revision}")
    found = last.client.get("greeting")
    if found is None:
        raise LookupError(f"{last.name} does not have the key")
    console.print(f"get greeting from {last.name}: {found.value.decode()}")


@click.command(
    "local",
    context_settings={"help_option_names": ["-h", "--help"], "ignore_unknown_options": True},
    options_metavar="[OPTIONS] [MEMBER FLAGS]",
)
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    help="TOML file that lists the members and their shared flags",
)
@click.option(
    "--data-dir", type=click.Path(path_type=Path), help="parent directory for data and logs [data]"
)
@click.option("--fresh", is_flag=True, help="delete the data of earlier runs")
@click.option("--demo", is_flag=True, help="start, write, read, stop; data is not kept")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED, metavar="")
def command(
    path: Path | None, data_dir: Path | None, fresh: bool, demo: bool, flags: Sequence[str]
) -> int:
    """Run a three-member cluster on this machine.

    Member flags, such as --log-level=debug, are passed to every member; see `esker --help`.
    """
    with _directory(data_dir, demo) as root:
        try:
            children = read_members(path, root, read_flags(flags))
            cluster = LocalCluster(children)
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, lambda *_: setattr(cluster, "stopping", True))
            cluster.start(fresh=fresh)
        except LocalError as error:
            click.echo(f"esker local: {error}", err=True)
            return 1
        try:
            return _run(cluster, demo)
        finally:
            cluster.stop()


def _run(cluster: LocalCluster, demo: bool) -> int:
    console.print(cluster.table())
    if demo:
        try:
            demonstrate(cluster.children)
        except (Error, LookupError) as error:
            click.echo(f"esker local: the demo failed: {error}", err=True)
            return 1
        return 0
    endpoints = ",".join(child.client_url for child in cluster.children)
    console.print(f"export ESKERCTL_ENDPOINTS={endpoints}", soft_wrap=True)
    console.print(f"The web console: {cluster.children[0].client_url}/ui/", soft_wrap=True)
    console.print("Ctrl-C stops the cluster; its data stays until a start with --fresh.")
    cluster.watch()
    console.print("stopping")
    return 0


@contextmanager
def _directory(data_dir: Path | None, demo: bool) -> Iterator[Path]:
    """Yield the data directory, creating it if needed. A demo defaults to a temporary one."""
    if demo and data_dir is None:
        with tempfile.TemporaryDirectory(prefix="esker-demo-") as temporary:
            yield Path(temporary)
        return
    root = data_dir or Path("data")
    root.mkdir(parents=True, exist_ok=True)
    yield root


def main(arguments: Sequence[str]) -> int:
    try:
        code: object = command.main(list(arguments), prog_name="esker local", standalone_mode=False)
    except click.ClickException as error:
        click.echo(f"esker local: {error.format_message()}", err=True)
        return 2
    return code if isinstance(code, int) else 0
