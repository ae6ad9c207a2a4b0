"""Finds a working URL for a member of the cluster."""

from __future__ import annotations

from collections.abc import Mapping

from esker.client import BlockingClient, Error, InvalidSettings, Unavailable, Unreachable, rpcs
from esker.protocol.messages import Member, StatusResponse


class MemberUnreachable(Unavailable):
    """No URL leads to a member. The message has the reason for each advertised one.

    `reason` has the same without the URLs, so that members that fail alike can be grouped.
    """

    def __init__(self, errors: Mapping[str, Error]) -> None:
        super().__init__("; ".join(map(str, errors.values())) or "it has no client URL")
        reasons = (
            error.reasons[url] if isinstance(error, Unreachable) else error.message
            for url, error in errors.items()
        )
        self.reason = "; ".join(dict.fromkeys(reasons))


def locate(client: BlockingClient, member: Member, first: str = "") -> tuple[str, StatusResponse]:
    """Return the first URL that leads to an entry of the member list, and the member's status.

    An advertised URL may not work from here, as behind a tunnel, or may serve only HTTP. So all of
    them are tried, and then the endpoints; `first` goes before all.

    Raises MemberUnreachable, or Rejected if access is denied.
    """
    errors: dict[str, Error] = {}
    for url in dict.fromkeys(filter(None, [first, *member.clientURLs, *client.endpoints])):
        try:
            status = client.at(url).call(rpcs.STATUS)
        except (Unavailable, InvalidSettings) as error:  # etcd may advertise a Unix socket.
            errors[url] = error
            continue
        if status.header.member_id == member.ID:
            return url, status
        errors[url] = Error(f"another member responds at {url}")
    raise MemberUnreachable({url: errors[url] for url in member.clientURLs})
