"""Checks that damaged files are never deleted, and stay in place until the member is replaced."""

from __future__ import annotations

from esker.raft.core.conf_change import decode_conf_change
from esker.raft.core.types import EntryType
from tests.faulty_disk import Directory
from tests.simulation.history import History, Violation
from tests.simulation.sim_cluster import SimMember


class Evidence:
    """The directories of a member that has just reported damage, and their durable files."""

    def __init__(self, member: SimMember) -> None:
        self._name = member.name
        self._parent = member.disk.directory(f"/{member.name}/member")
        self._number = member.number
        self._files = {
            name: (directory, directory.names.items() & directory.durable.items())
            for name, directory in self._parent.names.items()
            if name in ("wal", "snap", "backend") and isinstance(directory, Directory)
        }
        self._is_replaced = False

    def excuse(self, name: str) -> None:
        """A fault is about to delete the directory that is now called `name`."""
        if name in self._files and self._files[name][0] is self._parent.names.get(name):
            del self._files[name]

    def check(self, history: History) -> None:
        """Raises Violation."""
        for name, (directory, files) in self._files.items():
            if directory not in self._parent.names.values() or files - directory.names.items():
                raise Violation(f"evidence: {self._name} has deleted files of its damaged {name}")
            is_in_place = self._parent.names.get(name) is directory
            if is_in_place and "DAMAGED" not in self._parent.names:
                raise Violation(f"evidence: {self._name} has no marker for its damaged {name}")
            if not is_in_place and not self._was_replaced(history):
                raise Violation(f"evidence: {self._name} moved its {name} before it was replaced")

    def _was_replaced(self, history: History) -> bool:
        self._is_replaced = self._is_replaced or any(
            entry.type == EntryType.CONF_CHANGE
            and decode_conf_change(entry.data).replaces == self._number
            for entry in history.entries.values()
        )
        return self._is_replaced
