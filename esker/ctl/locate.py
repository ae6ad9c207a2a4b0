"""Finds a working URL for a member of the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from esker.ctl.client import CallError, Client, is_retryable
from esker.ctl.errors import UNAVAILABLE, Unreachable


class MemberNotFound(CallError):
    """No URL leads to a member. The message has the reason for each advertised one.

    `reason` has the same without the URLs, so that members that fail alike can be grouped.
    """

    def __init__(self, errors: Mapping[str, CallError]) -> None:
        super().__init__("; ".join(map(str, errors.values())) or "it has not started", UNAVAILABLE)
        reasons = (
            reason.removeprefix(f"{url}: ")
            for url, error in errors.items()
            for reason in (error.reasons if isinstance(error, Unreachable) else [error.message])
        )
        self.reason = "; ".join(dict.fromkeys(reasons))


def locate(client: Client, member: Mapping[str, Any], first: str = "") -> tuple[str, Any]:
    """Return the first URL that leads to an entry of the member list, and the member's status.

    An advertised URL may not work from here, as behind a tunnel, or may serve only HTTP. So all of
    them are tried, and then the endpoints; `first` goes before all.

    Raises MemberNotFound, or CallError if access is denied.
    """
    urls, errors = member.get("clientURLs", []), {}
    for url in dict.fromkeys(filter(None, [first, *urls, *client.settings.endpoints])):
        try:
            status = client.call("maintenance/status", {}, url)
        except CallError as error:
            if not is_retryable(error):  # The member is up, and has rejected us.
                raise
            errors[url] = error
            continue
        if status["header"].get("member_id") == member.get("ID"):
            return url, status
        errors[url] = CallError(f"another member responds at {url}")
    raise MemberNotFound({url: errors[url] for url in urls})
