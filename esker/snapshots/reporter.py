"""How the libraries below eskerctl tell of their progress without printing anything."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext


class ProgressBar:
    """Counts the work of one step. This one shows nothing."""

    def advance(self, done: int, remaining: int | None = None) -> None:
        """Add `done` units. `remaining` is the number of units left, if known."""

    def reach(self, done: int, total: int | None) -> None:
        """Set the progress to `done` of `total`. A `total` of None keeps the previous one."""


class Reporter:
    """Ignores all that it is told. eskerctl has a subclass for the terminal."""

    @property
    def shows_progress(self) -> bool:
        """Whether it is worth extra requests to learn the progress."""
        return False

    def counting(self, what: str, *, in_bytes: bool = False) -> AbstractContextManager[ProgressBar]:
        """Return the progress bar of a step that lasts for a `with` block."""
        return nullcontext(ProgressBar())

    def waiting(self, what: str) -> AbstractContextManager[object]:
        """Like `counting`, for a step whose work cannot be counted."""
        return nullcontext()

    def note(self, line: str) -> None:
        """Pass on a remark that is not part of the result."""


SILENT = Reporter()
