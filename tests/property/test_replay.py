"""A member that crashes, rarely commits and replays its log matches one that never stops."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
    PrefixCountRequest,
    UserAddRequest,
    UserChangePasswordRequest,
)
from esker.node.apply.requests import CLUSTER, KINDS, Identity, encode
from esker.node.apply.schema import TABLES
from esker.protocol.messages import (
    AlarmRequest,
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    DowngradeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    MemberUpdateRequest,
    Permission,
    PutRequest,
    QuotaRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from esker.protocol.quota_messages import PrefixQuotaRequest
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.unit.node.apply_fixture import Machine
from tests.unit.node.auth_fixture import HASH

TERM = 1
"""The term of every entry that a `Machine` applies."""

KEY = st.sampled_from([b"a", b"b", b"c"])
END = st.sampled_from([b"", b"\0", b"c"])
LEASE = st.sampled_from([0, 1, 2, -3])
USER = st.sampled_from(["root", "ann"])
ROLE = st.sampled_from(["root", "own"])
URLS = st.lists(st.sampled_from(["http://a:1", "http://b:1"]), max_size=2)
PUTS = st.builds(PutRequest, KEY, KEY, LEASE, ignore_lease=st.booleans())
OPS = st.one_of(
    st.builds(RequestOp, request_put=PUTS),
    st.builds(RequestOp, request_delete_range=st.builds(DeleteRangeRequest, KEY, END)),
    st.builds(
        RequestOp, request_range=st.builds(RangeRequest, KEY, END, revision=st.integers(0, 9))
    ),
)
TERMS = st.sampled_from([TERM, TERM, TERM + 1])
RESTS = st.lists(st.builds(LeaseCheckpoint, LEASE, st.integers(0, 70)), max_size=3)
PERMISSIONS = st.builds(Permission, st.integers(0, 2), KEY, END)
REQUESTS: dict[type, st.SearchStrategy[Any]] = {
    PutRequest: PUTS,
    DeleteRangeRequest: st.builds(DeleteRangeRequest, KEY, END, st.booleans()),
    TxnRequest: st.builds(
        TxnRequest,
        st.lists(st.builds(Compare, st.integers(0, 3), st.integers(0, 4), KEY), max_size=1),
        st.lists(OPS, max_size=3),
        st.lists(OPS, max_size=2),
    ),
    CompactionRequest: st.builds(CompactionRequest, st.integers(-1, 12)),
    LeaseGrantRequest: st.builds(LeaseGrantRequest, st.integers(1, 90), LEASE),
    LeaseRevokeRequest: st.builds(LeaseRevokeRequest, LEASE),
    LeaseExpireRequest: st.builds(LeaseExpireRequest, LEASE, TERMS),
    LeaseCheckpointRequest: st.builds(LeaseCheckpointRequest, RESTS, TERMS),
    AlarmRequest: st.builds(
        AlarmRequest, st.sampled_from([0, 1, 2, 2]), st.integers(0, 1), st.integers(0, 2)
    ),
    MemberAttributesRequest: st.builds(MemberAttributesRequest, st.integers(0, 1), USER, URLS),
    MemberUpdateRequest: st.builds(MemberUpdateRequest, st.integers(0, 1), URLS),
    DowngradeRequest: st.builds(
        DowngradeRequest, st.integers(0, 2), st.sampled_from(["3.5.0", "3.5.9", "9.0.0"])
    ),
    QuotaRequest: st.builds(
        QuotaRequest, st.integers(0, 3), st.sampled_from([0, 1, 1 << 20, 5 << 30])
    ),
    PrefixQuotaRequest: st.builds(
        PrefixQuotaRequest, st.integers(0, 3), KEY, st.integers(1, 3), st.integers(0, 1)
    ),
    PrefixCountRequest: st.builds(PrefixCountRequest, KEY),
    AuthEnableRequest: st.builds(AuthEnableRequest),
    AuthDisableRequest: st.builds(AuthDisableRequest),
    AuthTokenRequest: st.builds(
        AuthTokenRequest, USER, st.just(b"d" * 32), st.sampled_from([1, 3, 5, 7])
    ),
    UserAddRequest: st.builds(UserAddRequest, USER, st.sampled_from([b"", HASH])),
    AuthUserDeleteRequest: st.builds(AuthUserDeleteRequest, USER),
    UserChangePasswordRequest: st.builds(UserChangePasswordRequest, USER, st.just(HASH)),
    AuthUserGrantRoleRequest: st.builds(AuthUserGrantRoleRequest, USER, ROLE),
    AuthUserRevokeRoleRequest: st.builds(AuthUserRevokeRoleRequest, USER, ROLE),
    AuthRoleAddRequest: st.builds(AuthRoleAddRequest, ROLE),
    AuthRoleDeleteRequest: st.builds(AuthRoleDeleteRequest, ROLE),
    AuthRoleGrantPermissionRequest: st.builds(
        AuthRoleGrantPermissionRequest, ROLE, st.none() | PERMISSIONS
    ),
    AuthRoleRevokePermissionRequest: st.builds(AuthRoleRevokePermissionRequest, ROLE, KEY, END),
}
CALLERS = st.one_of(
    st.just(CLUSTER), st.none(), st.builds(Identity, USER, st.sampled_from([1, 4, 8]))
)
STEPS = st.tuples(st.one_of(*REQUESTS.values()), CALLERS)
USUAL = [
    AuthRoleAddRequest("own"),
    UserAddRequest("root", HASH),
    AuthUserGrantRoleRequest("root", "root"),
]


def outcome(result: object) -> object:
    return (type(result), str(result)) if isinstance(result, Exception) else result


def everything(machine: Machine) -> list[object]:
    """The state in memory as clients see it, and all rows."""
    machine.check()
    while machine.jobs:
        machine.step_compaction(100)
    store, auth = machine.store, machine.auth
    rows = [machine.backend.range(table, b"", b"\xff" * 40, 0) for table in TABLES]
    return [
        (store.current_rev, store.compact_rev, machine.leases(), machine.alarms.get()),
        (auth.enabled, auth.revision, auth.users(), auth.roles()),
        (machine.applier.downgrade.target, machine.applier.quota.bytes, machine.members.list()),
        machine.applier.prefix_quotas.all(),
        rows,
    ]


def test_every_kind_is_in_the_log() -> None:
    assert set(REQUESTS) == set(KINDS.values())


@settings(max_examples=examples(100), deadline=None)
@given(st.lists(STEPS, max_size=25), st.sets(st.integers(1, 28)), st.sets(st.integers(1, 28)))
def test_replay_after_crashes_reaches_the_same_state(
    steps: list[tuple[Any, Any]], commits: set[int], crashes: set[int]
) -> None:
    log = [(request, CLUSTER) for request in USUAL] + steps
    entries = [encode(index, *step) for index, step in enumerate(log, 1)]
    steady = Machine()
    results = [
        outcome(steady.entry(index, entries[index - 1], step[0]))
        for index, step in enumerate(log, 1)
    ]
    other = Machine(MemoryBackend(hold=True))
    for end in [*sorted(crashes), len(entries)]:
        for index in range(other.index + 1, min(end, len(entries)) + 1):
            assert outcome(other.entry(index, entries[index - 1])) == results[index - 1]
            if index in commits:
                other.backend.commit()
        if end < len(entries):
            other = other.restarted()
    for index in range(other.index + 1, len(entries) + 1):
        assert outcome(other.entry(index, entries[index - 1])) == results[index - 1]
    assert everything(other) == everything(steady)
    other.backend.commit()
    assert everything(other.restarted()) == everything(steady)
