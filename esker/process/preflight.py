"""Checks a program's settings before a working member is stopped for them.

It runs as the member would: with the same Python, variables, working directory and user. Its
arguments are the ports of the running member, joined with commas, and then the member's flags.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Collection, Sequence
from importlib import import_module
from urllib.parse import urlsplit

from esker.node.activity.audit_file import AuditFile
from esker.node.config import values
from esker.node.config.load import ConfigError, load
from esker.node.net.peer_sockets import peer_sockets
from esker.node.net.tls import client_listener
from esker.node.runtime.logs import reason


def check(arguments: Sequence[str], held_ports: Collection[str]) -> None:
    """Raises ConfigError and OSError. The data is locked, so it is not compared with the flags."""
    import_module("esker.node.__main__")  # The release may lack a dependency.
    config = load(arguments, {**os.environ, "_ESKER_EMBEDDED": "1"})
    client_listener(config)
    peer_sockets(config)
    if config.audit_log:
        AuditFile(config.audit_log).close()
    for url in (*config.client_urls, *config.listen_peer_urls, *config.listen_metrics_urls):
        if not values.unix_path(url):
            address = urlsplit(url)
            if address.hostname and address.port and str(address.port) not in held_ports:
                _bind(address.hostname, address.port)


def _bind(host: str, port: int) -> None:
    """This does not listen, so that the workers of a release can all check at once."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            raise OSError(f"cannot listen on {host}:{port}: {error.strerror}") from None


if __name__ == "__main__":
    try:
        check(sys.argv[2:], held_ports=sys.argv[1].split(","))
    except (ConfigError, OSError) as error:
        sys.exit(reason(error))
