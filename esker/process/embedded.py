"""`esker.serve`: a member that lives as long as your program. docs/embedding.md is its guide.

    async with esker.serve("data") as member, member.connect() as kv:
        await kv.put("color", "red")

This is the program's side: one connection to the directory's supervisor (`supervisor.py`), and a
thread that reads it. If there is no supervisor, or it is killed, that thread starts one.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NoReturn, Self
from urllib.parse import urlsplit
from weakref import WeakSet

from esker.client import BlockingClient, Client, Settings
from esker.client.runtime.background import Runner
from esker.node.config import values
from esker.node.runtime.logs import LEVELS
from esker.process import supervisor
from esker.process.launcher import READ_BYTES, Lines, as_flags, child_environment
from esker.process.supervisor import (
    CLIENTS,
    CONTROL,
    State,
    make_folder,
    socket_folder,
)

log = logging.getLogger("esker.serve")

COMMAND = (sys.executable, "-P", "-m", supervisor.__name__)
POLL_SECONDS = 0.02
IDLE_POLL_SECONDS = 0.25
NO_PEER_URL = "http://127.0.0.1:0"
"""What a member without a peer port advertises. Nothing can listen there."""
_OWN_FLAGS = ("config-file", "log-format", "log-outputs")
_WILDCARDS = ("0.0.0.0", "::")

_sockets: WeakSet[socket.socket] = WeakSet()
"""The connections to supervisors. A forked child closes them, or it would keep the member alive."""
_handed_over: ContextVar[socket.socket | None] = ContextVar("esker.handed_over", default=None)
"""The one that a new supervisor inherits. gevent's `subprocess` runs the hooks of a fork."""


def _close_sockets() -> None:
    for each in list(_sockets):
        if each is not _handed_over.get():
            each.close()


os.register_at_fork(after_in_child=_close_sockets)


class ServeError(Exception):
    """The member cannot start. The message says why."""


def serve(
    data_dir: str | os.PathLike[str],
    *,
    name: str = "default",
    peers: Mapping[str, str] | None = None,
    **flags: object,
) -> EmbeddedMember:
    """Return a member that runs for the duration of a `with` or `async with` block.

    Args:
        data_dir: Its data directory. All programs that serve one directory share one member.
        name: Its name in `peers`.
        peers: The peer address of every member, including this one, as `host:port` or a URL.
            Without peers, the member is a cluster of its own and opens no peer port.
        flags: Any of `esker`'s flags, with `_` for `-`. Without `listen_client_urls`, the member
            accepts clients only on a Unix socket that other users cannot reach.

    Raises:
        ServeError: The arguments are invalid.
    """
    directory, given = Path(data_dir).resolve(), as_flags(flags)
    if own := [flag for flag in _OWN_FLAGS if flag in given]:
        raise ServeError(f"an embedded member does not take --{own[0]}")
    try:
        defaults = _peer_flags(name, peers or {}, given)
        listen = given.get("listen-client-urls") or f"unix://{socket_folder(directory) / CLIENTS}"
        host = urlsplit(defaults["initial-advertise-peer-urls"]).hostname or "localhost"
        advertise = ",".join(_at_host(url, host) for url in values.words(listen))
    except ValueError as error:
        raise ServeError(str(error)) from None
    clients = {"listen-client-urls": listen, "advertise-client-urls": advertise}
    return EmbeddedMember(directory, {"name": name} | defaults | clients | given)


def _peer_flags(name: str, peers: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    if not peers:
        listen = given.get("listen-peer-urls", "")
        return {"listen-peer-urls": listen, "initial-advertise-peer-urls": listen or NO_PEER_URL}
    if not isinstance(peers, Mapping):
        raise ValueError('`peers` must map names to addresses, as in {"a": "10.0.0.1:2380"}')
    if name not in peers:
        raise ValueError(f"name={name!r} is not one of the peers: {', '.join(peers)}")
    has_tls = "peer-cert-file" in given or values.BOOLEANS.get(given.get("peer-auto-tls", ""))
    scheme = "https" if has_tls else "http"
    urls = {each: url if "://" in url else f"{scheme}://{url}" for each, url in peers.items()}
    cluster = ",".join(f"{each}={url}" for each, url in sorted(urls.items()))
    values.cluster(cluster)
    own = urlsplit(urls[name])
    listen = urls[name] if values.binds(urls[name]) else f"{own.scheme}://0.0.0.0:{own.port}"
    return {
        "listen-peer-urls": listen,
        "initial-advertise-peer-urls": urls[name],
        "initial-cluster": cluster,
    }


def _at_host(url: str, host: str) -> str:
    """Replace a wildcard address, at which nobody can be reached, with `host`."""
    parts = urlsplit(url)
    if parts.hostname not in _WILDCARDS:
        return url
    return f"{parts.scheme}://{f'[{host}]' if ':' in host else host}:{parts.port}"


class EmbeddedMember:
    """A member that runs from `start` to `close`, or for a `with` or `async with` block.

    Entering waits until it has opened its files and ports, but not for a quorum, and raises
    ServeError if it cannot. Leaving waits until it has stopped, unless another program shares it.

    A forked child may use the member, but does not keep it alive.

    Attributes:
        endpoint: The member's client URL.
    """

    def __init__(self, data_dir: Path, flags: dict[str, str]) -> None:
        self.endpoint = _at_host(flags["listen-client-urls"].split(",")[0].strip(), "127.0.0.1")
        self._data_dir, self._flags = data_dir, flags
        self._connection: _Connection | None = None

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        self._open()
        try:
            while not self._checked_state().is_listening:  # noqa: ASYNC110 - a thread sets it
                await asyncio.sleep(POLL_SECONDS)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for pause in self._closing():
            await asyncio.sleep(pause)

    def start(self) -> Self:
        """Enter without a block. The member then runs until `close`, or until the program ends."""
        self._open()
        try:
            while not self._checked_state().is_listening:
                time.sleep(POLL_SECONDS)
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Stop using the member. Idempotent."""
        for pause in self._closing():
            time.sleep(pause)

    @property
    def pid(self) -> int:
        """The member's process ID, or 0 while it is down."""
        return self._connection.state().pid if self._connection else 0

    def connect(self, **options: Any) -> Client:
        """Return a client of this member, which fails over to the others. The options are those of
        `esker.connect`.
        """
        settings = Settings([self.endpoint], **{"fail_fast": False, **options})
        return Client(settings, _Endpoints(self.endpoint, self._others))

    def connect_blocking(self, **options: Any) -> BlockingClient:
        """Like `connect`, for code without asyncio."""
        return BlockingClient(self.connect(**options))

    async def ready(self) -> None:
        """Wait until the member is part of a quorum. Raises ServeError if it cannot start."""
        while not self._checked_state().is_ready:  # noqa: ASYNC110 - a thread sets it
            await asyncio.sleep(POLL_SECONDS)

    def ready_blocking(self, timeout: float | None = None) -> None:
        """Like `ready`, for code without asyncio. Raises TimeoutError after `timeout` seconds."""
        Runner().run(lambda: asyncio.wait_for(self.ready(), timeout))

    async def wait(self) -> None:
        """Raise ServeError once the member has exited and cannot start again, or return once it
        has been closed. After an error, further starts are still attempted.
        """
        while self._connection is not None:
            self._checked_state()
            await asyncio.sleep(IDLE_POLL_SECONDS)

    def _others(self) -> Sequence[str]:
        return self._connection.state().others if self._connection else ()

    def _open(self) -> None:
        if self._connection is not None and self._connection.is_owned:
            raise RuntimeError("the member has already been started")
        self._connection = _Connection(self._data_dir, self._flags)

    def _closing(self) -> Iterator[float]:
        """Yield pauses until the supervisor has let this program go."""
        connection, self._connection = self._connection, None
        if connection is not None and connection.is_owned:
            connection.leave()
            while connection.thread.is_alive():
                yield POLL_SECONDS

    def _checked_state(self) -> State:
        if self._connection is None:
            raise ServeError("the member is not running: use it inside its `with` block")
        state = self._connection.state()
        if state.error:
            raise ServeError(f"cannot serve {self._data_dir}: {state.error}")
        return state


class _Endpoints(Sequence[str]):
    """This member's endpoint, and then the others'. A new cluster learns those only later."""

    def __init__(self, own: str, others: Callable[[], Sequence[str]]) -> None:
        self._own, self._others = own, others

    def __iter__(self) -> Iterator[str]:
        yield self._own
        yield from (url for url in self._others() if url != self._own)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, index: Any) -> Any:
        return self._own if index == 0 else tuple(self)[index]


class _Connection:
    """Keeps this process connected to the directory's supervisor until `leave`."""

    def __init__(self, data_dir: Path, flags: dict[str, str]) -> None:
        self._data_dir, self._flags = data_dir, flags
        self._state = State(flags)
        self._owner = os.getpid()
        self._asked_at = 0.0
        self._socket: socket.socket | None = None
        self._leaving = threading.Event()
        self.thread = threading.Thread(target=self._run, name="esker.serve", daemon=True)
        self.thread.start()

    @property
    def is_owned(self) -> bool:
        """False in a forked child, which has neither the socket nor the thread."""
        return self._owner == os.getpid()

    def state(self) -> State:
        if not self.is_owned and time.monotonic() > self._asked_at + IDLE_POLL_SECONDS:
            self._asked_at = time.monotonic()
            self._state = self._state._replace(pid=0, is_listening=False, is_ready=False)
            with suppress(OSError, ValueError), self._dial() as connection:
                connection.settimeout(IDLE_POLL_SECONDS)
                with connection.makefile("rb") as lines:
                    self._state = State(**json.loads(lines.readline())["state"])
        return self._state

    def leave(self) -> None:
        self._leaving.set()
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)

    def _run(self) -> None:
        while not self._leaving.is_set():
            try:
                with self._attach() as self._socket:
                    if self._leaving.is_set():
                        self.leave()
                    self._follow(self._socket)
            except (OSError, ServeError) as error:
                if self._state.error != str(error):
                    log.error("cannot serve %s: %s", self._data_dir, error)
                self._state = State(self._flags, error=str(error))
            self._state = self._state._replace(pid=0, is_listening=False, is_ready=False)
            self._leaving.wait(1.0 if self._state.error else POLL_SECONDS)

    def _dial(self) -> socket.socket:
        _sockets.add(connection := socket.socket(socket.AF_UNIX))
        try:
            connection.connect(str(socket_folder(self._data_dir) / CONTROL))
        except OSError:
            connection.close()
            raise
        return connection

    def _attach(self) -> socket.socket:
        """Connect to the supervisor, or start one. That one exits if another is faster."""
        make_folder(self._data_dir)
        with suppress(FileNotFoundError, ConnectionRefusedError):
            return self._dial()
        ours, theirs = socket.socketpair()
        _sockets.update((ours, theirs))
        _handed_over.set(theirs)
        with theirs, ExitStack() as on_error:
            on_error.callback(ours.close)
            status = subprocess.call(
                [*COMMAND, str(self._data_dir), json.dumps(self._flags)],
                env=child_environment(),
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=theirs.fileno(),
                start_new_session=True,
            )
            if status:
                theirs.close()
                output = ours.recv(READ_BYTES).decode(errors="replace")
                raise ServeError(f"{COMMAND[0]} exited with {status}: {output}")
            on_error.pop_all()
        return ours

    def _follow(self, connection: socket.socket) -> None:
        """Handle the supervisor's messages until it closes the connection."""
        connection.settimeout(None)  # The program may have set a default.
        lines = Lines()
        with suppress(ConnectionResetError):
            while data := connection.recv(READ_BYTES):
                for line in lines.feed(data):
                    self._handle(line)

    def _handle(self, line: str) -> None:
        message: Any = json.loads(line) if line.startswith('{"') else {"log": ("error", line)}
        if "log" in message:
            level, text = message["log"]
            log.log(LEVELS.get(level, logging.ERROR), "%s", text)
            return
        state = State(**message["state"])
        if state.flags != self._flags:
            _raise_conflict(state.flags, self._flags)
        self._state = state


def _raise_conflict(running: Mapping[str, str], wanted: Mapping[str, str]) -> NoReturn:
    differences = [
        f"--{flag} is {running.get(flag, 'not set')} there and {wanted.get(flag, 'not set')} here"
        for flag in sorted({*running, *wanted})
        if running.get(flag) != wanted.get(flag)
    ]
    raise ServeError(f"another program serves it with other settings: {'; '.join(differences)}")
