"""Asks a cluster for the state of its users and roles."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from esker.backup.files import Auth
from esker.client import BlockingClient, Client, LoginRequired, Unimplemented, rpcs
from esker.node.api.messages import RangeRequest

ROOT_ADVICE = "With authentication enabled, `backup run` needs a --user that has the root role"


class AuthReader:
    """etcd 3.4 has no AuthStatus, so there the revision is unknown, and an anonymous request shows
    whether authentication is enabled.
    """

    def __init__(self, client: BlockingClient) -> None:
        self._settings = replace(client.settings, user="", password="", token="")
        self._anonymous: BlockingClient | None = None

    def read(self, member: BlockingClient) -> Auth:
        """Raises the client's errors."""
        with suppress(Unimplemented):
            status = member.call(rpcs.AUTH_STATUS)
            return Auth(status.authRevision, status.enabled)
        self._anonymous = self._anonymous or BlockingClient(Client(self._settings))
        try:
            request = RangeRequest(b"\0", count_only=True)
            self._anonymous.at(member.endpoints[0]).call(rpcs.RANGE, request)
        except LoginRequired:
            return Auth(enabled=True)
        return Auth()
