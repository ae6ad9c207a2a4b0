"""A simulated member's disk. It reports every change, and kills the member on power loss."""

from __future__ import annotations

from collections.abc import Callable

from tests.faulty_disk import Directory, FaultyDisk, PowerCut


class SimDisk(FaultyDisk):
    """Calls `on_change(number)` before each change and `on_cut()` on power loss.

    While `off` is set, leftover callbacks of a dead process cannot modify the disk.
    """

    def __init__(self) -> None:
        super().__init__()
        self.off = False
        self.on_change: Callable[[int], None] = lambda number: None
        self.on_cut: Callable[[], None] = lambda: None

    def count(self) -> bool:
        if self.off:
            raise PowerCut
        self.on_change(self.operations)
        halved = super().count()
        if halved:
            self.off = True
            self.on_cut()
        return halved

    def erase(self, path: str) -> bool:
        """Durably delete a directory behind the member's back. Return False if there is none."""
        if not self.exists(path):
            return False
        parent, name = self._parent(path)
        del parent.names[name]
        parent.sync()
        return True

    def directory(self, path: str) -> Directory:
        """The directory at `path`. It keeps its identity when it is renamed."""
        return self._directory(path)

    def files_below(self, path: str) -> list[str]:
        """All file paths, sorted."""
        found: list[str] = []
        for name in self.list(path):
            inner = f"{path}/{name}"
            try:
                found += self.files_below(inner)
            except NotADirectoryError:
                found.append(inner)
        return found
