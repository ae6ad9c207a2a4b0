"""The note that a cluster has one member."""

import os

import pytest

from esker.node.identity import alone
from esker.node.identity.alone import AloneNote

HERE, THERE = frozenset(["http://a:2380"]), frozenset(["http://b:2380"])


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.setattr(alone, "DIRECTORY", str(tmp_path))
    monkeypatch.setattr(alone, "VALID_SECONDS", 1000)


def test_each_address_has_its_last_origin(tmp_path):
    for origin in (5, 2**63 - 1, 0):
        AloneNote(HERE).write(origin)
        assert (AloneNote(HERE).read(), AloneNote(THERE).read()) == (origin, 0)
    assert not os.listdir(tmp_path)


def test_the_note_of_another_user_counts_for_nothing(monkeypatch):
    AloneNote(HERE).write(5)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert AloneNote(HERE).read() == 0


def test_notes_expire_and_are_deleted(tmp_path, monkeypatch):
    AloneNote(HERE).write(5)
    AloneNote(THERE).write(6)
    monkeypatch.setattr(alone, "VALID_SECONDS", 0)
    assert AloneNote(HERE).read() == 0
    assert not os.listdir(tmp_path)


def test_a_machine_may_lack_the_directory(tmp_path):
    tmp_path.rmdir()
    AloneNote(HERE).write(5)
    assert AloneNote(HERE).read() == 0
