"""The check and the comparison of peer URLs. Operators and other members can send URLs that no
member could connect to, and such URLs must not enter the list of members.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

from esker.node.api.errors import InvalidArgument, MemberUrlsInvalid
from esker.raft.net.sockets import PeerUrl

URLS_MAX = 100
"""The largest number of peer URLs of a member. A member has one URL for each of its networks. To
check a URL and to add it to the table of peers takes 50 us.
"""


def check_peer_urls(urls: Sequence[str]) -> None:
    """Raise MemberUrlsInvalid unless there is at least one URL, and all have the form
    http(s)://host:port. Raise InvalidArgument if there are more than URLS_MAX.
    """
    if not urls:
        raise MemberUrlsInvalid
    if len(urls) > URLS_MAX:
        raise InvalidArgument(f"{len(urls)} peer URLs, and a member has at most {URLS_MAX}")
    for url in urls:
        try:
            port = PeerUrl.parse(url).port
        except ValueError as error:
            raise MemberUrlsInvalid(url) from error
        if port == 0:
            raise MemberUrlsInvalid(url)


def same_addresses(urls: Sequence[str], others: Sequence[str]) -> bool:
    """Whether two lists of peer URLs lead to the same addresses. The names of hosts are resolved
    only if the texts differ. A name that cannot be resolved equals only itself.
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
