"""Finds a working URL for a member of the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from esker.ctl.client import CallError, Client, is_retryable
from esker.ctl.errors import UNAVAILABLE


class MemberNotFound(CallError):
    """No URL leads to a member. The message has the reason for each advertised one."""


def locate(client: Client, member: Mapping[str, Any]) -> tuple[str, Any]:
    """Return the first URL that leads to an entry of the member list, and the member's status.

    An advertised URL may not work from here, as behind a tunnel, or may serve only HTTP. So all of
    them are tried, and then the endpoints. Raises MemberNotFound, or CallError if access is denied.
    """
    urls, errors = member.get("clientURLs", []), {}
    for url in dict.fromkeys([*urls, *client.settings.endpoints]):
        try:
            status = client.call("maintenance/status", {}, url)
        except CallError as error:
            if not is_retryable(error):  # The member is up, and has rejected us.
                raise
            errors[url] = str(error)
            continue
        if status["header"].get("member_id") == member.get("ID"):
            return url, status
        errors[url] = f"another member responds at {url}"
    raise MemberNotFound("; ".join(errors[url] for url in urls), UNAVAILABLE)
