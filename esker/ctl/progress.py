"""Progress indicators on stderr, shown only if it is a terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
)


def show_progress() -> bool:
    return sys.stderr.isatty()


class ProgressBar:
    def __init__(self, progress: Progress, what: str) -> None:
        self._progress = progress
        self._task = progress.add_task(what, total=None)
        self._done = 0

    def advance(self, done: int, remaining: int | None = None) -> None:
        """Add `done` units. `remaining` is the number of units left, if known."""
        self._done += done
        self.reach(self._done, None if remaining is None else self._done + remaining)

    def reach(self, done: int, total: int | None) -> None:
        """Set the progress to `done` of `total`. A `total` of None keeps the previous one."""
        self._progress.update(self._task, completed=done, total=total)


@contextmanager
def counting(what: str, *, in_bytes: bool = False, hidden: bool = False) -> Iterator[ProgressBar]:
    """Show a progress bar for the duration of the block."""
    amount = DownloadColumn() if in_bytes else MofNCompleteColumn()
    columns = (TextColumn("{task.description}"), BarColumn(), amount, TimeElapsedColumn())
    progress = Progress(*columns, console=Console(stderr=True), transient=True)
    # A Progress draws nothing unless it is entered.
    with progress if show_progress() and not hidden else nullcontext():
        yield ProgressBar(progress, what)


def waiting(what: str) -> AbstractContextManager[object]:
    """Show a spinner for the duration of the block."""
    return Console(stderr=True).status(what) if show_progress() else nullcontext()
