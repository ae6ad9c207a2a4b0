"""Checks that damaged files stay in place until the member is replaced, and are then kept."""

from __future__ import annotations

from esker.raft.core.conf_change import decode_conf_change
from esker.raft.core.kinds import EntryType
from tests.faulty_disk import Directory
from tests.simulation.history import History, Violation
from tests.simulation.sim_cluster import SimMember


class Evidence:
    """The directories of a member whose data has just been damaged."""

    def __init__(self, member: SimMember) -> None:
        self._name = member.name
        self._parent = member.disk.directory(f"/{member.name}/member")
        self._number = member.number
        self._directories = {
            name: directory
            for name, directory in self._parent.names.items()
            if name in ("wal", "backend") and isinstance(directory, Directory)
            if self._parent.durable.get(name) is directory
        }

    def check(self, history: History, *, may_be_full: bool) -> None:
        """Raises Violation. A second repair may delete the files, and so may a full disk."""
        names = self._parent.names
        for name, directory in self._directories.items():
            if names.get(name) is directory:
                continue
            replacements = self._replacements(history)
            if not replacements:
                raise Violation(f"evidence: {self._name} moved its {name} before it was replaced")
            if directory not in names.values() and replacements == 1 and not may_be_full:
                raise Violation(f"evidence: {self._name} has deleted its damaged {name}")

    def _replacements(self, history: History) -> int:
        """How often the member and its successors have been replaced."""
        count, number = 0, self._number
        for _, entry in sorted(history.entries.items()):
            if entry.type == EntryType.CONF_CHANGE:
                change = decode_conf_change(entry.data)
                if change.replaces == number:
                    count, number = count + 1, change.member
        return count
