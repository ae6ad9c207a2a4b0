"""Client listeners: TCP ports and Unix sockets, with TLS, without it, or both."""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from collections.abc import Callable, Iterable
from urllib.parse import urlsplit

from esker.node.config import values
from esker.node.net.tls import Tls
from esker.node.net.tls_listener import BACKLOG, TlsListener, listen_tls
from esker.protocol.unix_sockets import short_path
from esker.raft.net.sockets import dual_stack_socket


def merge_schemes(urls: Iterable[str]) -> list[tuple[str, bool]]:
    """Return one URL per listener, and whether that listener accepts plaintext.

    As in etcd, an address that is listed both with and without TLS gets one listener for both.
    """
    by_address: dict[object, list[str]] = {}
    for position, url in enumerate(urls):
        address: object = values.unix_path(url)
        if not address:
            parts = urlsplit(url)
            address = (parts.hostname, parts.port) if parts.port else position  # 0: any free port
        by_address.setdefault(address, []).append(url)
    return [
        (max(group, key=values.uses_tls), not all(map(values.uses_tls, group)))
        for group in by_address.values()
    ]


async def listen(
    url: str,
    new_protocol: Callable[[], asyncio.Protocol],
    tls: Tls | None,
    *,
    full: Callable[[], bool],
    plaintext: bool = False,
) -> asyncio.Server | TlsListener:
    """Accept connections at `url`. See `TlsListener` for `full` and `plaintext`.

    Raises an OSError that names the URL.
    """
    loop = asyncio.get_running_loop()
    if not values.uses_tls(url):
        tls = None
    try:
        if path := values.unix_path(url):
            listening = unix_socket(path)
            if tls is not None:
                return TlsListener(tls, new_protocol, [listening], full, plaintext=plaintext)
            return await loop.create_unix_server(new_protocol, sock=listening, backlog=BACKLOG)
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port or 0
        if tls is not None:
            return await listen_tls(tls, new_protocol, host, port, full=full, plaintext=plaintext)
        if both := dual_stack_socket(host, port, BACKLOG):
            return await loop.create_server(new_protocol, sock=both, backlog=BACKLOG)
        return await loop.create_server(new_protocol, host, port, backlog=BACKLOG)
    except OSError as error:
        # The loop's own message would repeat the address.
        number = error.errno or 0
        reason = os.strerror(number) if number > 0 else error
        raise OSError(error.errno, f"cannot listen on {url}: {reason}") from error


def unix_socket(path: str) -> socket.socket:
    """Return a listening Unix socket. An existing socket file is stale and is replaced: we hold the
    lock on the data directory, so the previous process has exited.
    """
    if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
        os.unlink(path)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with short_path(path) as short:
            listening.bind(short)
        listening.listen(BACKLOG)
        listening.setblocking(False)
    except OSError:
        listening.close()
        raise
    return listening
