"""Entries that esker rejects. cluster/node/files/test_adoption.py replays etcd's own logs."""

from __future__ import annotations

import pytest

from esker.node.files.etcd_files.convert import ConversionError
from esker.node.files.etcd_files.replay import replay
from esker.protocol import messages as m
from esker.protocol.codec.protobuf import writer
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import Entry
from tests.protobuf_messages import field
from tests.unit.node.apply_fixture import Machine

TXN_FIELD, ROLE_ADD_FIELD = 6, 1200
PUT = m.TxnRequest(success=[m.RequestOp(request_put=m.PutRequest(b"color", b"red"))])


def replay_without_space(txn: bytes) -> Machine:
    machine = Machine()
    machine.apply(m.AlarmRequest(m.AlarmAction.ACTIVATE, 1, m.AlarmType.NOSPACE))
    entry = Entry(term=1, index=2, type=EntryType.NORMAL, data=field(TXN_FIELD, txn))
    replay(machine.applier, [entry])
    return machine


def test_a_write_that_etcd_has_rejected_too_is_dropped() -> None:
    assert replay_without_space(writer(m.TxnRequest)(PUT)).value(b"color") is None


def test_a_write_that_etcd_may_have_accepted_is_an_error() -> None:
    """etcd does not count the puts of a nested transaction against its quota."""
    nested = m.TxnRequest(success=[m.RequestOp(request_txn=PUT)])
    with pytest.raises(ConversionError, match=r"entry 2 .*NoSpace"):
        replay_without_space(writer(m.TxnRequest)(nested))


def test_an_entry_that_cannot_be_decoded_is_an_error() -> None:
    with pytest.raises(ConversionError, match="entry 2 cannot be decoded"):
        replay_without_space(writer(m.TxnRequest)(PUT)[:-1])


def test_a_name_that_is_too_long_is_an_error() -> None:
    data = field(ROLE_ADD_FIELD, field(1, b"a" * 256))
    with pytest.raises(ConversionError, match=r"the role 'a+'.* 256 bytes"):
        replay(Machine().applier, [Entry(term=1, index=2, type=EntryType.NORMAL, data=data)])
