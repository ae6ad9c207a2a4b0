"""Unix sockets at any path, and where `esker.serve` puts its own."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

SERVE_FOLDER = "serve"
CLIENTS, CONTROL, PEERS = "clients", "control", "peers"
"""The sockets in that folder."""
NO_PEER_URL = "http://127.0.0.1:0"
"""The peer URL of an embedded member without a peer port. It stands for the socket PEERS."""
PATH_BYTES_MAX = 103
"""What `bind` and `connect` accept on macOS. Linux has four more."""


def url_in(data_dir: str | os.PathLike[str]) -> str:
    """Return the client URL of the member that is embedded in a directory.

    >>> url_in("/srv/a,b")
    'unix:///srv/a%2Cb/serve/clients'
    """
    return "unix://" + os.path.join(data_dir, SERVE_FOLDER, CLIENTS).replace(",", "%2C")


def path_of(url: str) -> str:
    """Return the path in a socket's URL, or "" for other URLs. Lists of URLs are separated by
    commas, so a path has `%2C` for those.
    """
    scheme, _, path = url.partition("://")
    return path.replace("%2C", ",") if scheme in ("unix", "unixs") else ""


@contextmanager
def short_path(path: str | os.PathLike[str]) -> Iterator[str]:
    """Yield a path to a socket that `bind` and `connect` accept during the block."""
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        yield os.fspath(path)
        return
    from tempfile import TemporaryDirectory  # Slow to import, and rarely needed.

    folder, name = os.path.split(os.path.abspath(path))
    with TemporaryDirectory(prefix="esker-", dir="/tmp") as scratch:
        os.symlink(folder, link := os.path.join(scratch, "s"))
        yield os.path.join(link, name)
