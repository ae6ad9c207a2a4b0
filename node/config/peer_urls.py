"""Validates and compares peer URLs, so that unusable ones never enter the member list."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

from esker.protocol.errors import InvalidArgument, MemberUrlsInvalid
from esker.raft.net.sockets import PeerUrl

URLS_MAX = 100
"""Maximum peer URLs per member, which needs one per network. Each takes 50 us to check and add."""


def check_peer_urls(urls: Sequence[str]) -> None:
    """Raise MemberUrlsInvalid unless there is at least one URL, and all have the form
    http(s)://host:port. Raise InvalidArgument if there are more than URLS_MAX.
    """
    if not urls:
        raise MemberUrlsInvalid
    if len(urls) > URLS_MAX:
        raise InvalidArgument(f"{len(urls)} peer URLs, but a member may have at most {URLS_MAX}")
    for url in urls:
        try:
            port = PeerUrl.parse(url).port
        except ValueError as error:
            raise MemberUrlsInvalid(url) from error
        if port == 0:
            raise MemberUrlsInvalid(url)


def same_addresses(urls: Sequence[str], others: Sequence[str]) -> bool:
    """Whether two lists of peer URLs resolve to the same addresses. DNS is used only if the
    strings differ. A name that does not resolve equals only itself.
    """
    if sorted(urls) == sorted(others):
        return True
    if len(urls) != len(others):
        return False
    found, wanted = [_addresses(url) for url in urls], [_addresses(url) for url in others]
    return all(any(each & other for other in wanted) for each in found) and all(
        any(each & other for other in found) for each in wanted
    )


def _addresses(url: str) -> set[tuple[str, str]]:
    parts = urlsplit(url)
    try:
        found = socket.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_STREAM)
    except OSError:
        return {(parts.scheme, parts.netloc)}
    return {(parts.scheme, str(address)) for *_, address in found}
