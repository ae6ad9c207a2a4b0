"""Asserts the invariants that Raft's driver and transport state in their docstrings."""

from __future__ import annotations

from esker.raft.core.types import Snapshot
from esker.raft.driver.applying import Applying
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.driver import RaftDriver
from esker.raft.net.sockets import PeerUrl
from esker.raft.net.tcp_transport import TcpTransport


def check_driver(driver: RaftDriver) -> None:
    driver._node.raft.check_invariants()
    check_applying(driver._applying)
    _check_checkpoints(driver._checkpoints)
    wal = driver.wal
    assert wal.durable_commit <= wal.submitted_commit
    assert wal.busy or wal.durable_commit == wal.submitted_commit, "a commit was lost"


def check_applying(applying: Applying) -> None:
    index = applying.applied
    if applying.installing is None:
        durable = applying._machine.durable_index()
        assert durable <= index <= applying.commit, (durable, index, applying.commit)
    else:
        index = applying.installing.index
    assert all(at > applying.applied for at in applying._requests)
    for waiting in applying._waiting:
        if isinstance(waiting, Snapshot):
            assert index < waiting.index, (index, waiting.index)
            index = waiting.index
        else:
            assert waiting[0].index == index + 1, (waiting[0].index, index)
            index = waiting[-1].index
    assert index <= applying.commit, (index, applying.commit)


def _check_checkpoints(checkpoints: Checkpoints) -> None:
    indexes = [index for index, _ in checkpoints._conf_states]
    assert indexes == sorted(indexes), f"configurations at {indexes}"
    assert all(index > checkpoints._marker for index in indexes[1:]), (checkpoints._marker, indexes)
    assert checkpoints._sending >= 0, checkpoints._sending
    assert checkpoints._marked_bytes >= 0, checkpoints._marked_bytes


def check_transport(transport: TcpTransport) -> None:
    membership = transport._identity.membership
    for (member, _), connection in transport.acceptor._open.items():
        known = membership.knows(member)
        assert known or connection.is_closing(), f"unknown member {member:x} is connected"
    for member, peer in transport._peers.items():
        urls = membership.peers.get(member, ())
        assert peer.urls == [PeerUrl.parse(url) for url in urls], f"old URLs of {member:x}"
        assert not peer._task.done(), f"no task connects to member {member:x}"
        assert peer.stream is None or not peer._refusals, f"{member:x} is connected but refusing"
