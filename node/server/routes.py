"""The HTTP paths of the API's methods, and the codec functions for their messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, Protocol

from esker.mvcc.kv import Notice, WatchMessage
from esker.node.services.methods import Method

VERSIONS = ("/v3", "/v3beta")
"""Every path is served under both prefixes."""

PATHS: dict[str, tuple[str, ...]] = {
    "KV/Range": ("/kv/range",),
    "KV/RangeStream": (),  # Only gRPC, as in etcd.
    "KV/Put": ("/kv/put",),
    "KV/DeleteRange": ("/kv/deleterange",),
    "KV/Txn": ("/kv/txn",),
    "KV/Compact": ("/kv/compaction",),
    "Watch/Watch": ("/watch",),
    "Lease/LeaseGrant": ("/lease/grant",),
    "Lease/LeaseRevoke": ("/lease/revoke", "/kv/lease/revoke"),
    "Lease/LeaseTimeToLive": ("/lease/timetolive", "/kv/lease/timetolive"),
    "Lease/LeaseLeases": ("/lease/leases", "/kv/lease/leases"),
    "Lease/LeaseKeepAlive": ("/lease/keepalive",),
    "Cluster/MemberAdd": ("/cluster/member/add",),
    "Cluster/MemberList": ("/cluster/member/list",),
    "Cluster/MemberPromote": ("/cluster/member/promote",),
    "Cluster/MemberRemove": ("/cluster/member/remove",),
    "Cluster/MemberUpdate": ("/cluster/member/update",),
    "Maintenance/Alarm": ("/maintenance/alarm",),
    "Maintenance/Status": ("/maintenance/status",),
    "Maintenance/Defragment": ("/maintenance/defragment",),
    "Maintenance/Hash": ("/maintenance/hash",),
    "Maintenance/HashKV": ("/maintenance/hashkv",),
    "Maintenance/Downgrade": ("/maintenance/downgrade",),
    "Maintenance/MoveLeader": ("/maintenance/transfer-leadership",),
    "Maintenance/Quota": ("/maintenance/quota",),
    "Maintenance/PrefixQuota": ("/maintenance/quota/prefix",),
    "Maintenance/Snapshot": ("/maintenance/snapshot",),
    "Maintenance/MemberStatus": ("/maintenance/member/status",),
    "Maintenance/MemberDefragment": ("/maintenance/member/defragment",),
    "Maintenance/Space": ("/maintenance/space",),
    "Maintenance/Describe": ("/maintenance/describe",),
    "Maintenance/Times": ("/maintenance/times",),
    "Maintenance/Top": ("/maintenance/top",),
    "Auth/AuthEnable": ("/auth/enable",),
    "Auth/AuthDisable": ("/auth/disable",),
    "Auth/AuthStatus": ("/auth/status",),
    "Auth/Authenticate": ("/auth/authenticate",),
    "Auth/UserAdd": ("/auth/user/add",),
    "Auth/UserGet": ("/auth/user/get",),
    "Auth/UserList": ("/auth/user/list",),
    "Auth/UserDelete": ("/auth/user/delete",),
    "Auth/UserChangePassword": ("/auth/user/changepw",),
    "Auth/UserGrantRole": ("/auth/user/grant",),
    "Auth/UserRevokeRole": ("/auth/user/revoke",),
    "Auth/RoleAdd": ("/auth/role/add",),
    "Auth/RoleGet": ("/auth/role/get",),
    "Auth/RoleList": ("/auth/role/list",),
    "Auth/RoleDelete": ("/auth/role/delete",),
    "Auth/RoleGrantPermission": ("/auth/role/grant",),
    "Auth/RoleRevokePermission": ("/auth/role/revoke",),
    "Lock/Lock": ("/lock/lock",),
    "Lock/Unlock": ("/lock/unlock",),
    "Election/Campaign": ("/election/campaign",),
    "Election/Proclaim": ("/election/proclaim",),
    "Election/Leader": ("/election/leader",),
    "Election/Resign": ("/election/resign",),
    "Election/Observe": ("/election/observe",),
}


class Codec(Protocol):
    """Provides the functions that decode and encode each message type in one format."""

    def decoder(self, request: type) -> Callable[[bytes], Any]: ...

    def encoder(self, response: type) -> Callable[[Any], bytes]: ...

    def framer(self, response: type) -> Callable[[Any], bytes]: ...

    def slicer(self, response: type) -> Callable[[Any], Any] | None: ...

    def encode_ahead(self, notice: Notice) -> bool: ...

    def frame_in_chunks(self, response: WatchMessage) -> list[bytes]: ...


class Route:
    """An API method with the functions for its messages in one format.

    `frame` encodes a response as one message of a stream, and `slices` encodes a long response in
    steps. The functions are built on first use, which keeps them out of the member's startup time.
    """

    def __init__(self, method: Method, codec: Codec) -> None:
        self.method = method
        self.codec = codec

    @cached_property
    def decode(self) -> Callable[[bytes], Any]:
        return self.codec.decoder(self.method.request)

    @cached_property
    def encode(self) -> Callable[[Any], bytes]:
        return self.codec.encoder(self.method.response)

    @cached_property
    def frame(self) -> Callable[[Any], bytes]:
        return self.codec.framer(self.method.response)

    @cached_property
    def slices(self) -> Callable[[Any], Any] | None:
        return self.codec.slicer(self.method.response)


def routes_of(methods: Iterable[Method], codec: Codec) -> dict[str, Route]:
    """Return the route of each path."""
    found = {}
    for method in methods:
        route = Route(method, codec)
        for path in PATHS[method.name]:
            for version in VERSIONS:
                found[version + path] = route
    return found
