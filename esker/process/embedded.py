"""`esker.serve`: a member that lives as long as your program. docs/embedding.md is its guide.

    async with esker.serve("data") as member, member.connect() as kv:
        await kv.put("color", "red")

`arguments.py` derives its flags, and `attachment.py` connects to its supervisor.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Self

from esker.client import BlockingClient, Client, Settings
from esker.process.arguments import at_host, check_closed, member_flags
from esker.process.attachment import IDLE_POLL_SECONDS, POLL_SECONDS, Attachment
from esker.process.control import State
from esker.process.launcher import as_flags
from esker.protocol.secret import find_secrets, parse_secrets
from esker.protocol.unix_sockets import url_in


class ServeError(Exception):
    """The member cannot start, or cannot work. The message says why."""


def serve(
    data_dir: str | os.PathLike[str],
    *,
    name: str = "default",
    peers: Mapping[str, str] | None = None,
    secret: str | Sequence[str] | None = None,
    insecure: bool = False,
    **flags: object,
) -> EmbeddedMember:
    """Return a member that runs for the duration of a `with` or `async with` block.

    Args:
        data_dir: Its data directory. All programs that serve one directory share one member.
        name: Its name in `peers`.
        peers: The peer address of every member, including this one, as `host:port` or a URL.
            Without peers, the member is a cluster of its own and opens no peer port.
        secret: At least 32 characters, the same on every replica. All its ports then require mutual
            TLS. While you change it, pass a list of the new and the old one. The default is
            the file in `secret_file`, or else the variable ESKER_SECRET.
        insecure: Allow ports beyond loopback without a secret or TLS.
        flags: Any of `esker`'s flags, with `_` for `-`. Without `listen_client_urls`, the member
            accepts clients only on a Unix socket that other users cannot reach.

    Raises:
        ServeError: The arguments are invalid.
    """
    if getattr(sys, "frozen", False):
        raise ServeError("a frozen program has no Python interpreter to run a member with")
    directory, given = Path(data_dir).resolve(), as_flags(flags)
    try:
        path = given.pop("secret-file", "")
        secrets = find_secrets(path, os.environ) if secret is None else parse_secrets(secret)
        all_flags = member_flags(directory, name, peers or {}, given)
        if not (secrets or insecure):
            check_closed(all_flags)
    except ValueError as error:
        raise ServeError(str(error)) from None
    return EmbeddedMember(directory, all_flags, secrets)


class EmbeddedMember:
    """A member that runs from `start` to `close`, or for a `with` or `async with` block.

    Entering waits until it has opened its files and ports, but not for a quorum, and raises
    ServeError if it cannot. Leaving waits until it has stopped, unless another program shares it.

    A forked child may use the member, but does not keep it alive.

    Attributes:
        endpoint: The member's client URL.
    """

    def __init__(self, data_dir: Path, flags: dict[str, str], secrets: Sequence[str]) -> None:
        self.endpoint = at_host(flags["listen-client-urls"].split(",")[0], "127.0.0.1")
        if secrets:
            self.endpoint = self.endpoint.replace("http://", "https://", 1)
        self._data_dir, self._flags, self._secrets = data_dir, flags, secrets
        self._connection: Attachment | None = None

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        self._open()
        try:
            for pause in _until(lambda: self._checked_state().is_listening):
                await asyncio.sleep(pause)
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
            for pause in _until(lambda: self._checked_state().is_listening):
                time.sleep(pause)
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
        # The socket stays when another program changes the ports. But a certificate names a user.
        own = self.endpoint if options.get("cert") else url_in(self._data_dir)
        settings = Settings(
            [own], **{"fail_fast": False, "secret": self._secrets or None, **options}
        )
        return Client(settings, _Endpoints(own, self._others))

    def connect_blocking(self, **options: Any) -> BlockingClient:
        """Like `connect`, for code without asyncio."""
        return BlockingClient(self.connect(**options))

    async def ready(self) -> None:
        """Wait until the member is part of a quorum.

        Raises ServeError if it cannot work, or if the program is told to stop meanwhile.
        """
        for pause in _until(lambda: self._working_state().is_ready):
            await asyncio.sleep(pause)

    def ready_blocking(self, timeout: float | None = None) -> None:
        """Like `ready`, for code without asyncio. Raises TimeoutError after `timeout` seconds."""
        started = time.monotonic()
        for pause in _until(lambda: self._working_state().is_ready):
            if timeout is not None and time.monotonic() - started >= timeout:
                raise TimeoutError(f"{self._data_dir} has no quorum after {timeout:g} s")
            time.sleep(pause)

    async def wait(self) -> None:
        """Raise ServeError once the member cannot work, or return once it has been closed. After an
        error, further starts are still attempted.
        """
        while self._connection is not None:
            self._working_state()
            await asyncio.sleep(IDLE_POLL_SECONDS)

    def _others(self) -> Sequence[str]:
        return self._connection.state().others if self._connection else ()

    def _open(self) -> None:
        if self._connection is not None and self._connection.is_owned:
            raise RuntimeError("the member has already been started")
        try:
            self._connection = Attachment(self._data_dir, self._flags, self._secrets)
        except PermissionError as error:
            raise ServeError(f"cannot serve {self._data_dir}: {error}") from None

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

    def _working_state(self) -> State:
        """Entering ignores such a problem, because `esker recover` needs the member to run."""
        state = self._checked_state()
        if state.problem:
            raise ServeError(f"cannot serve {self._data_dir}: {state.problem}")
        return state


def _until(has_come: Callable[[], bool]) -> Iterator[float]:
    """Yield pauses until the member has come that far, or raise if the program is told to stop."""
    if has_come():
        return
    with _noticing_stop_signals() as received:
        while not has_come():
            yield POLL_SECONDS
            if received:
                raise ServeError(f"got {received[0].name} while waiting for the member")


@contextmanager
def _noticing_stop_signals() -> Iterator[list[signal.Signals]]:
    """Yield a list of those that arrive. The program's handlers still run.

    uvicorn's handler only sets a flag, which nobody reads until the application has started.
    """
    received: list[signal.Signals] = []

    def wrap(number: signal.Signals, handler: Callable[[int, FrameType | None], object]) -> None:
        def notice(_: int, frame: FrameType | None) -> None:
            received.append(number)
            handler(number, frame)

        def restore() -> None:
            if signal.getsignal(number) is notice:
                signal.signal(number, handler)

        signal.signal(number, notice)
        stack.callback(restore)

    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and threading.current_thread() is threading.main_thread():
                wrap(number, handler)
        yield received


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
