"""The decoded values of a mirror. Its follower writes them, and any thread reads them."""

from __future__ import annotations

from _thread import RLock  # gevent's replacement for `threading.RLock` is made for one thread.
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

Value = TypeVar("Value")


class Gone(Enum):
    DELETED = "deleted"


class Undecodable(NamedTuple):
    error: BaseException


class Snapshot(dict[str, Value]):
    """A copy of a mirror's content, with the `revision` at which the cluster had it."""

    revision: int


class View(Mapping[str, Value]):
    """A mirror's content at one `revision`, as a read-only mapping that never changes.

    Successive views share most of their memory, so one is cheap even if the mirror is large.
    """

    def __init__(
        self, base: dict[str, Value], recent: dict[str, Value | Gone], size: int, revision: int
    ) -> None:
        self.revision = revision
        self._base, self._recent, self._size = base, recent, size

    def __getitem__(self, name: str) -> Value:
        value = self._recent[name] if name in self._recent else self._base[name]
        if isinstance(value, Gone):
            raise KeyError(name)
        return value

    def __iter__(self) -> Iterator[str]:
        yield from (name for name in self._base if name not in self._recent)
        yield from (name for name, value in self._recent.items() if value is not Gone.DELETED)

    def __len__(self) -> int:
        return self._size

    def __repr__(self) -> str:
        return repr(dict(self))


class Content(Generic[Value]):
    """Hold `lock` to read `values`, `errors` and `revision`, which change together.

    - `edits`: counts the changes. Unlike `revision`, it ignores writes to other keys.
    - `confirmed_at`: when the content was last known to be current, on the monotonic clock.
    - `observers`: called, on any thread, when `revision` or `is_closed` has changed.
    - `_base`, `_recent`: an earlier copy of `values`, and the changes since, for views.
    """

    def __init__(self) -> None:
        self.lock = RLock()
        self.values: dict[str, Value] = {}
        self.errors: dict[str, BaseException] = {}
        self.revision = self.edits = 0
        self.confirmed_at = 0.0
        self.is_closed = False
        self.observers: dict[Callable[[], object], None] = {}
        self._base: dict[str, Value] | None = None
        self._recent: dict[str, Value | Gone] = {}

    def apply(self, changes: Mapping[str, Value | Gone | Undecodable], revision: int) -> None:
        with self.lock:
            for name, change in changes.items():
                self.errors.pop(name, None)
                if isinstance(change, Undecodable):
                    self.errors[name] = change.error
                    continue
                if isinstance(change, Gone):
                    self.values.pop(name, None)
                else:
                    self.values[name] = change
                if self._base is not None:
                    self._recent[name] = change
            # Each view copies `_recent`, and a new base copies `values`. This balances the two.
            if len(self._recent) ** 2 > len(self.values):
                self._base, self._recent = None, {}
            self.revision = revision
            self.edits += bool(changes)
        self._notify()

    def replace_lock(self) -> None:
        """A fork may have copied the lock while another thread held it."""
        self.lock = RLock()

    def close(self) -> None:
        self.is_closed = True
        self._notify()

    def _notify(self) -> None:
        for observer in list(self.observers):
            observer()

    def snapshot(self) -> Snapshot[Value]:
        with self.lock:
            copy = Snapshot(self.values)
            copy.revision = self.revision
            return copy

    def view(self) -> View[Value]:
        with self.lock:
            if self._base is None:
                self._base = self.values.copy()
            return View(self._base, self._recent.copy(), len(self.values), self.revision)
