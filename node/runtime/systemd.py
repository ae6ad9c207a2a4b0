"""The sd_notify protocol, which tells a `Type=notify` systemd unit that the member is ready."""

from __future__ import annotations

import logging
import os
import socket

from esker.node.runtime import logs

log = logging.getLogger("esker.member")


def notify_ready() -> None:
    """Report readiness to the service manager, if there is one."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    # A name that begins with @ is in Linux's abstract namespace.
    address = "\0" + path[1:] if path.startswith("@") else path
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as messages:
        try:
            messages.sendto(b"READY=1", address)
        except OSError as error:
            log.warning("cannot notify the service manager", extra={"error": logs.reason(error)})
