"""The alert of a failed TLS handshake: a message that tells the client the reason, for instance
"certificate required".

OpenSSL writes the alert to a buffer of the event loop. But asyncio and uvloop close the connection
after a failed handshake without sending this buffer, so the client would not learn the reason. A
`ListenerContext` keeps the alert, and `node.net.tls_listener` sends it.
"""

from __future__ import annotations

import socket
import ssl
from contextvars import ContextVar
from typing import Any


class ServerHandshake:
    """One TLS handshake, for the socket `connection`. Create it before the handshake begins, in the
    same task.

    After a failed handshake `alert` has the bytes that must still be sent to the client.
    `connection` is then a duplicate of the socket, because the event loop closes the original
    socket.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.outgoing = ssl.MemoryBIO()
        self.alert = b""
        _current.set(self)

    def failed(self) -> None:
        """Keep the alert and the connection, because the event loop is about to close the
        connection.
        """
        self.alert = self.outgoing.read()
        if self.alert:
            self.connection = self.connection.dup()


_current: ContextVar[ServerHandshake] = ContextVar("server handshake")
"""The handshake of the present task. The event loop runs the callbacks of a connection in the
context of the task that has accepted the connection.
"""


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
    """The TLS context of a server. It needs a `ServerHandshake` for each connection."""

    sslobject_class = _ServerTls

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *more: Any, **options: Any
    ) -> ssl.SSLObject:
        """Begin a handshake. The event loop calls this method. OpenSSL will write the alert to
        `outgoing`.
        """
        _current.get().outgoing = outgoing
        return super().wrap_bio(incoming, outgoing, *more, **options)
