"""What a process has left behind, according to Linux's /proc."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def children(pid: int) -> set[int]:
    found = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if int(path.read_text().rpartition(")")[2].split()[1]) == pid:
                found.add(int(path.parent.name))
    return found


def unnamed_files(pid: int, directory: Path) -> list[str]:
    """Return the deleted files under `directory` that a process has open; none if it has ended."""
    targets = []
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for link in list(Path(f"/proc/{pid}/fd").iterdir()):
            with suppress(FileNotFoundError):
                targets.append(str(link.readlink()))
    return [each for each in targets if each.startswith(str(directory)) and "(deleted)" in each]
