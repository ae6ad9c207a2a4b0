"""Delivers the alert that tells a client why its handshake failed, such as "certificate required".

OpenSSL writes the alert to the event loop's buffer, but asyncio and uvloop close the connection
without flushing it. A client with a missing, expired or untrusted certificate would then see only a
reset. `ListenerContext` captures the alert, and `node.net.tls_listener` sends it.
"""

from __future__ import annotations

import socket
import ssl
from contextvars import ContextVar
from typing import Any


class ServerHandshake:
    """One TLS handshake. Create it beforehand, in the task that runs the handshake.

    After a failure, `alert` holds the unsent bytes, and `connection` is a duplicate of the socket,
    because the event loop closes the original.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.outgoing = ssl.MemoryBIO()
        self.alert = b""
        _current.set(self)

    def failed(self) -> None:
        """Save the alert and the socket before the event loop closes it."""
        self.alert = self.outgoing.read()
        if self.alert:
            self.connection = self.connection.dup()


_current: ContextVar[ServerHandshake] = ContextVar("server handshake")
"""The current task's handshake. A connection's callbacks run in the accepting task's context."""


class _ServerTls(ssl.SSLObject):
    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError:
            _current.get().failed()
            raise


class ListenerContext(ssl.SSLContext):
    """A server context that requires a `ServerHandshake` for each connection."""

    sslobject_class = _ServerTls

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *more: Any, **options: Any
    ) -> ssl.SSLObject:
        """Called by the event loop to start a handshake. Any alert will end up in `outgoing`."""
        _current.get().outgoing = outgoing
        return super().wrap_bio(incoming, outgoing, *more, **options)
