"""The sd_notify protocol, which tells a `Type=notify` systemd unit how far the member has come."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from contextlib import suppress

from esker.node.runtime import logs

log = logging.getLogger("esker.member")

EXTEND_EVERY_SECONDS, EXTENSION_SECONDS = 5.0, 90


def notify_ready() -> None:
    """Report readiness to the service manager, if there is one."""
    try:
        _send("READY=1")
    except OSError as error:
        log.warning("cannot notify the service manager", extra={"error": logs.reason(error)})


async def extend_start_timeout() -> None:
    """Run this until the member is ready.

    A switch from etcd or a copy from the leader can take longer than a unit's default of 90 s, and
    would begin again after each kill. A member whose event loop hangs still times out.
    """
    while True:
        await asyncio.sleep(EXTEND_EVERY_SECONDS)
        with suppress(OSError):
            _send(f"EXTEND_TIMEOUT_USEC={EXTENSION_SECONDS * 10**6}", socket.MSG_DONTWAIT)


def _send(message: str, flags: int = 0) -> None:
    if path := os.environ.get("NOTIFY_SOCKET", ""):
        # A name that begins with @ is in Linux's abstract namespace.
        address = "\0" + path[1:] if path.startswith("@") else path
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as messages:
            messages.sendto(message.encode(), flags, address)
