"""The members that `endpoint` and `defrag` call one by one. `--cluster` leaves none out."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from esker.client import BlockingClient, Error, Unimplemented, rpcs
from esker.doctor.locate import MemberUnreachable, locate
from esker.protocol import messages as m


class Target(NamedTuple):
    """`name` is a client URL. If none leads to the member, it is a peer URL, and another member
    passes requests on to `relayed`. The methods raise the client's errors.
    """

    name: str
    client: BlockingClient
    relayed: m.Member | None = None

    def direct(self) -> BlockingClient:
        """Return a client of this member alone."""
        if self.relayed is None:
            return self.client.at(self.name)
        if not self.relayed.name:
            raise Error("it has not started")
        raise Error("it has no client URL of its own. Run this on its machine, without --cluster")

    def status(self) -> m.StatusResponse:
        if self.relayed and self.relayed.name:
            with suppress(Unimplemented):  # etcd does not relay.
                status = self.client.call(rpcs.MEMBER_STATUS, m.MemberRequest(self.relayed.ID))
                header = replace(status.header, member_id=self.relayed.ID)
                return replace(status, header=header)
        return self.direct().call(rpcs.STATUS)

    def defragment(self) -> None:
        if self.relayed and self.relayed.name:
            with suppress(Unimplemented):
                self.client.call(rpcs.MEMBER_DEFRAGMENT, m.MemberRequest(self.relayed.ID))
                return
        self.direct().call(rpcs.DEFRAGMENT)


def targets(client: BlockingClient, cluster: bool) -> list[Target]:
    """Return the configured endpoints or, with `cluster`, all members.

    A URL that several members advertise, such as localhost, leads to at most one of them.
    """
    if not cluster:
        return [Target(url, client) for url in client.endpoints]
    members = client.call(rpcs.MEMBER_LIST).members
    advertised = Counter(url for member in members for url in member.clientURLs)
    found = []
    for member in members:
        urls = [url for url in member.clientURLs if advertised[url] == 1]
        if member.name and not urls:
            with suppress(MemberUnreachable):
                urls = [locate(client, member)[0]]
        found += [Target(url, client) for url in urls]
        if not urls:
            found.append(Target(member.peerURLs[0], client.with_options(retry_timeout=0), member))
    return sorted(found, key=lambda target: target.name)
