"""--force-new-cluster: the membership and the end of the log afterwards."""

from __future__ import annotations

import asyncio
import shutil
import time
from pathlib import Path

import pytest

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.api.messages import Member
from esker.node.apply.lineage import Lineage
from esker.node.apply.members import ChangeKind, MemberChange, Members, encode_change, first_members
from esker.node.apply.requests import encode
from esker.node.apply.schema import TABLES
from esker.node.config.load import load
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    BootstrapError,
    Opened,
    Opener,
    check_snapshot_file,
    open_data,
    reopen_data,
)
from esker.node.membership.publish import origin_in
from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    encode_conf_change,
)
from esker.raft.core.types import ConfState, Entry, EntryType, HardState, Snapshot
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.wal import Wal

INITIAL = "a=http://a:1,b=http://b:1,c=http://c:1"
TOKEN = "etcd-cluster"
OWN, B, C = (first_members({name: [f"http://{name}:1"]}, TOKEN)[0].ID for name in ("a", "b", "c"))


def open_backend(path: str) -> LmdbBackend:
    post = asyncio.get_running_loop().call_soon_threadsafe
    return LmdbBackend(path, tables=TABLES, map_size=1 << 24, post=post, clock=time.monotonic)


OPENER = Opener(OsDisk(), open_backend, Wal, check_snapshot_file)


def config_of(directory: Path, *flags: str) -> NodeConfig:
    return load(
        [
            "--name=a",
            f"--data-dir={directory}",
            "--initial-advertise-peer-urls=http://a:1",
            f"--initial-cluster={INITIAL}",
            *flags,
        ],
        {},
    )


async def opened(directory: Path, *flags: str) -> Opened:
    return await open_data(config_of(directory, *flags), OPENER, joining=None)


def close(member: Opened) -> None:
    member.wal.close()
    member.backend.close()


def adding(index: int, number: int) -> Entry:
    change = MemberChange(index, ChangeKind.ADD, Member(number, peerURLs=["http://d:1"]))
    data = encode_conf_change(
        ConfChange(ConfChangeType.ADD_VOTER, number, context=encode_change(change))
    )
    return Entry(1, index, EntryType.CONF_CHANGE, data)


async def test_whole_log_is_kept_except_membership_changes(tmp_path: Path) -> None:
    first = await opened(tmp_path)
    log = [Entry(1, 2), Entry(1, 3, EntryType.NORMAL, b"put"), adding(4, 77), Entry(1, 5, 0, b"x")]
    first.wal.append(HardState(1, B, 3), log, None, sync=True)
    close(first)
    alone = await opened(tmp_path, "--force-new-cluster")
    close(alone)
    again = await opened(tmp_path)
    for member in (alone, again):
        kept = [(entry.index, entry.type, bytes(entry.data)) for entry in member.wal_state.entries]
        assert kept == [(2, 0, b""), (3, 0, b"put"), (4, 0, b""), (5, 0, b"x")]
    members = Members(again.backend)
    members.restore()
    assert [member.ID for member in members.list()] == [OWN]
    assert members.conf_state == ConfState(voters=(OWN,))
    assert members.is_removed(B)
    assert members.is_removed(C)
    assert again.identity == first.identity
    close(again)


@pytest.mark.parametrize("has_marker", [False, True])
async def test_the_wal_loses_the_old_origin(tmp_path: Path, has_marker: bool) -> None:
    first = await opened(tmp_path)
    requests = [MemberAttributesRequest(OWN, "a", origin=origin) for origin in (77, 78)]
    log = [Entry(1, index, data=encode(index, each)) for index, each in enumerate(requests, 2)]
    first.wal.append(HardState(1, B, 2 if has_marker else 1), log, None, sync=True)
    if has_marker:
        context = Lineage(first.backend).encode_context(2, origin=77)
        first.wal.append(None, [], Snapshot(2, 1, context=context), sync=True)
    members = Members(first.backend)
    members.restore()
    members.publish(requests[0])
    first.backend.end_entries(2, 1)
    close(first)
    origins = []
    for flags in ([], ["--force-new-cluster"], []):
        member = await opened(tmp_path, *flags)
        origins.append(origin_in(member.wal_state))
        close(member)
    assert origins == [77, 0, 0]


async def test_the_requests_are_committed_before_a_snapshot_can_be_sent(tmp_path: Path) -> None:
    """No entry has them, so a member that joined from an earlier commit would never get them."""
    close(await opened(tmp_path))
    config, requests = config_of(tmp_path, "--force-new-cluster"), ["survivor: a"]
    forced = await reopen_data(config, OPENER, requests)
    shutil.copytree(tmp_path / "member", tmp_path / "crashed/member")
    close(forced)
    crashed = await opened(tmp_path / "crashed")
    members = Members(crashed.backend)
    members.restore()
    close(crashed)
    assert members.recoveries == requests


async def test_a_learner_becomes_the_voter_and_nothing_happens_twice(tmp_path: Path) -> None:
    first = await opened(tmp_path)
    members = Members(first.backend)
    members.restore()
    learner = Member(OWN, peerURLs=["http://a:1"], isLearner=True)
    members.apply(MemberChange(1, ChangeKind.ADD, learner))
    first.backend.end_entries(1, 1)
    assert members.is_learner(OWN)
    close(first)
    for _ in range(2):
        alone = await opened(tmp_path, "--force-new-cluster")
        members = Members(alone.backend)
        members.restore()
        assert members.is_voter(OWN)
        assert len(members.list()) == 1
        close(alone)


async def test_a_removed_member_cannot_be_started_with_the_flag(tmp_path: Path) -> None:
    first = await opened(tmp_path)
    members = Members(first.backend)
    members.restore()
    members.apply(MemberChange(1, ChangeKind.REMOVE, Member(OWN)))
    first.backend.end_entries(1, 1)
    close(first)
    with pytest.raises(BootstrapError, match="was removed from its cluster"):
        await opened(tmp_path, "--force-new-cluster")
