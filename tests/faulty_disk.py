"""An in-memory disk that loses unsynced data, tears writes, fills up and flips bits.

Processes see the volatile state, and `crash` leaves what would survive power loss. File data
survives once `sync` or `sync_data` has covered it; of later writes, a random subset of sectors
survives. A name survives once its directory has had `sync_dir`; of later directory changes, a
random prefix survives.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from random import Random

from esker.raft.wal.disk import DiskFile

SECTOR = 512


class PowerCut(BaseException):
    """The machine lost power, and nothing works until `crash`. Error handlers must not catch it."""


class _File:
    """`data` is what reads see, `durable` what survives a crash, and `unsynced` the writes that
    separate the two.
    """

    def __init__(self) -> None:
        self.data = bytearray()
        self.durable = bytearray()
        self.unsynced: list[tuple[int, bytes] | int] = []

    def sync(self) -> None:
        for change in self.unsynced:
            _apply(self.durable, change)
        self.unsynced = []

    def forget(self, random: Random | None) -> None:
        """Drop unsynced writes. Each sector reverts to a random version since the last sync, or to
        the synced version if `random` is not given.
        """
        if random is not None and self.unsynced:
            self._keep_some(random)
        self.data = bytearray(self.durable)
        self.unsynced = []

    def _keep_some(self, random: Random) -> None:
        data = bytearray(self.durable)
        sizes = [len(data)]
        versions: dict[int, list[bytes]] = {}
        for change in self.unsynced:
            before = bytes(data)
            _apply(data, change)
            sizes.append(len(data))
            for start in range(0, max(len(data), len(before)), SECTOR):
                old, new = before[start : start + SECTOR], bytes(data[start : start + SECTOR])
                if old != new:
                    versions.setdefault(start, [old]).append(new)
        _resize(data, random.choice((sizes[0], sizes[-1], random.choice(sizes))))
        likely = random.choice((0.0, 0.5, 1.0))
        for start, states in versions.items():
            kept = states[-1] if random.random() < likely else random.choice(states)
            room = data[start : start + SECTOR]
            data[start : start + SECTOR] = kept[: len(room)].ljust(len(room), b"\0")
        self.durable = data


def _apply(data: bytearray, change: tuple[int, bytes] | int) -> None:
    if isinstance(change, int):
        _resize(data, change)
    else:
        offset, written = change
        _resize(data, max(len(data), offset + len(written)))
        data[offset : offset + len(written)] = written


def _resize(data: bytearray, size: int) -> None:
    del data[size:]
    data.extend(bytes(size - len(data)))


class Directory:
    """`names` is what reads see, `durable` what survives a crash, and `unsynced` the changes that
    separate the two.
    """

    def __init__(self) -> None:
        self.names: dict[str, _Node] = {}
        self.durable: dict[str, _Node] = {}
        self.unsynced: list[Callable[[dict[str, _Node]], None]] = []
        self.locked = False

    def copy(self) -> Directory:
        """A durable copy of what reads see."""
        copy = Directory()
        for name, node in self.names.items():
            if isinstance(node, Directory):
                copy.names[name] = node.copy()
            else:
                file = copy.names[name] = _File()
                file.data, file.durable = bytearray(node.data), bytearray(node.data)
        copy.sync()
        return copy

    def change(self, change: Callable[[dict[str, _Node]], None]) -> None:
        change(self.names)
        self.unsynced.append(change)

    def sync(self) -> None:
        self.durable = dict(self.names)
        self.unsynced = []

    def forget(self, random: Random | None) -> None:
        kept = random.randrange(len(self.unsynced) + 1) if random is not None else 0
        for change in self.unsynced[:kept]:
            change(self.durable)
        self.names = dict(self.durable)
        self.unsynced = []
        self.locked = False
        for node in self.names.values():
            node.forget(random)


_Node = _File | Directory


def _unlock(directory: Directory) -> None:
    directory.locked = False
    for node in directory.names.values():
        if isinstance(node, Directory):
            _unlock(node)


class FaultyDisk:
    """Implements `raft.wal.disk.Disk`. Tests inject faults by setting attributes.

    `operations` counts modifications, and the power fails partway through number `cut_at`. `free`
    is the free space in bytes. `sync_error` makes the next sync fail and lose its data.
    """

    def __init__(self) -> None:
        self.root = Directory()
        self.operations = 0
        self.cut_at: int | None = None
        self.free = 1 << 40
        self.sync_error: int | None = None
        self.write_error: int | None = None
        self.syncs = 0
        self.writes = 0

    # -- faults ----------------------------------------------------------------------------------

    def crash(self, random: Random | None = None) -> None:
        """Power-cycle the disk. Without `random`, all unsynced data is lost."""
        self.root.forget(random)
        self.cut_at = None

    def unlock(self) -> None:
        """Release the locks of an exited process. The data it wrote is kept."""
        _unlock(self.root)

    def flip(self, path: str, offset: int, bit: int) -> None:
        """Flip one bit, in the durable contents too."""
        file = self._file(path)
        file.data[offset] ^= 1 << bit
        file.durable, file.unsynced = bytearray(file.data), []

    def replace(self, path: str, data: bytes) -> None:
        """Make `data` the durable contents."""
        file = self._file(path)
        file.data, file.durable, file.unsynced = bytearray(data), bytearray(data), []

    def count(self) -> bool:
        """Count a modification. Return True if the power fails partway through it."""
        if self.cut_at is not None and self.operations >= self.cut_at:
            if self.operations > self.cut_at:
                raise PowerCut
            self.operations += 1
            return True
        self.operations += 1
        return False

    def take(self, size: int) -> int:
        """Allocate up to `size` bytes, and return how many fit."""
        size = min(size, self.free)
        self.free -= size
        return size

    # -- Disk ------------------------------------------------------------------------------------

    def open(self, path: str, *, create: bool = False) -> FaultyFile:
        if create:
            self._change(path, _create, lambda node: node is None, errno.EEXIST)
        return FaultyFile(self, self._file(path))

    def read(self, path: str) -> bytes:
        return bytes(self._file(path).data)

    def lock(self, path: str) -> FaultyLock:
        directory = self._directory(path)
        if directory.locked:
            raise BlockingIOError(errno.EWOULDBLOCK, "locked", path)
        return FaultyLock(directory)

    def make_dir(self, path: str) -> None:
        self._change(path, _make_dir, lambda node: node is None, errno.EEXIST)

    def remove_dir(self, path: str) -> None:
        if self._directory(path).names:
            raise OSError(errno.ENOTEMPTY, "not empty", path)
        self._change(path, _remove, lambda node: node is not None, errno.ENOENT)

    def remove(self, path: str) -> None:
        self.free += len(self._file(path).data)
        self._change(path, _remove, lambda node: isinstance(node, _File), errno.ENOENT)

    def rename(self, source: str, target: str) -> None:
        directory, old = self._parent(source)
        other, new = self._parent(target)
        node = directory.names[old]
        if self.count():
            raise PowerCut
        if other is not directory:  # As with a journal, which commits both directories together.
            other.names[new] = directory.names.pop(old)
            directory.sync()
            other.sync()
            return

        def change(names: dict[str, _Node]) -> None:
            names.pop(old, None)
            names[new] = node

        directory.change(change)

    def list(self, path: str) -> list[str]:
        return sorted(self._directory(path).names)

    def exists(self, path: str) -> bool:
        try:
            self._node(path)
        except FileNotFoundError:
            return False
        return True

    def size(self, path: str) -> int:
        return len(self._file(path).data)

    def sync_dir(self, path: str) -> None:
        if self.count():
            raise PowerCut
        self._directory(path).sync()

    def free_bytes(self, path: str) -> int:
        return self.free

    # -- the tree --------------------------------------------------------------------------------

    def _parent(self, path: str) -> tuple[Directory, str]:
        folder, _, name = path.rpartition("/")
        return self._directory(folder), name

    def _node(self, path: str) -> _Node:
        node: _Node = self.root
        for name in filter(None, path.split("/")):
            if not isinstance(node, Directory) or name not in node.names:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            node = node.names[name]
        return node

    def _directory(self, path: str) -> Directory:
        node = self._node(path)
        if not isinstance(node, Directory):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        return node

    def _file(self, path: str) -> _File:
        node = self._node(path)
        if not isinstance(node, _File):
            raise IsADirectoryError(errno.EISDIR, "a directory", path)
        return node

    def _change(
        self,
        path: str,
        make: Callable[[str], Callable[[dict[str, _Node]], None]],
        allowed: Callable[[_Node | None], bool],
        failure_code: int,
    ) -> None:
        directory, name = self._parent(path)
        if not allowed(directory.names.get(name)):
            raise OSError(failure_code, os.strerror(failure_code), path)
        if self.count():
            raise PowerCut
        directory.change(make(name))


def _create(name: str) -> Callable[[dict[str, _Node]], None]:
    node = _File()
    return lambda names: names.update({name: node})


def _make_dir(name: str) -> Callable[[dict[str, _Node]], None]:
    node = Directory()
    return lambda names: names.update({name: node})


def _remove(name: str) -> Callable[[dict[str, _Node]], None]:
    def change(names: dict[str, _Node]) -> None:
        names.pop(name, None)

    return change


class FaultyLock:
    """A directory lock, which `crash` also releases."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        directory.locked = True

    def close(self) -> None:
        self._directory.locked = False


class FaultyFile(DiskFile):
    """Implements `raft.wal.disk.DiskFile`."""

    def __init__(self, disk: FaultyDisk, file: _File) -> None:
        self._disk = disk
        self._file = file

    def read_at(self, offset: int, size: int) -> bytes:
        return bytes(self._file.data[offset : offset + size])

    def write_at(self, offset: int, data: bytes) -> None:
        cut = self._disk.count()
        error = self._disk.write_error
        if cut or error is not None:
            self._put(offset, data[: len(data) // 2])
            raise OSError(error, os.strerror(error)) if error is not None else PowerCut
        grown = max(0, offset + len(data) - len(self._file.data))
        missing = grown - self._disk.take(grown)
        self._put(offset, data[: len(data) - missing])
        if missing:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._disk.writes += 1

    def _put(self, offset: int, data: bytes) -> None:
        if data:
            _apply(self._file.data, (offset, data))
            self._file.unsynced.append((offset, data))

    def size(self) -> int:
        return len(self._file.data)

    def truncate(self, size: int) -> None:
        if self._disk.count():
            raise PowerCut
        _resize(self._file.data, size)
        self._file.unsynced.append(size)

    def preallocate(self, size: int) -> None:
        missing = size - len(self._file.data)
        if missing <= 0:
            return
        if self._disk.take(missing) < missing:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.truncate(size)

    def sync_data(self) -> None:
        self._sync()

    def sync(self) -> None:
        self._sync()

    def _sync(self) -> None:
        if self._disk.count():
            raise PowerCut
        error = self._disk.sync_error
        if error is not None:
            self._disk.sync_error = None
            self._file.forget(None)
            raise OSError(error, os.strerror(error))
        self._disk.syncs += 1
        self._file.sync()

    def close(self) -> None:
        """Close the file. This does not sync its data."""
