"""Shows the progress of long commands on stderr. If stderr is not a terminal, nothing is shown."""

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
    """Return whether to show progress. This needs a terminal on stderr."""
    return sys.stderr.isatty()


class ProgressBar:
    def __init__(self, progress: Progress, what: str) -> None:
        self._progress = progress
        self._task = progress.add_task(what, total=None)
        self._done = 0

    def advance(self, done: int, remaining: int | None = None) -> None:
        """Add `done` units to the progress. `remaining` is the number of units that are left, if
        it is known.
        """
        self._done += done
        self.reach(self._done, None if remaining is None else self._done + remaining)

    def reach(self, done: int, total: int | None) -> None:
        """Show that `done` of `total` units are done. Without `total`, the last total stays."""
        self._progress.update(self._task, completed=done, total=total)


@contextmanager
def counting(what: str, *, in_bytes: bool = False, hidden: bool = False) -> Iterator[ProgressBar]:
    """Show a bar that counts units, or bytes, until the `with` block ends."""
    amount = DownloadColumn() if in_bytes else MofNCompleteColumn()
    columns = (TextColumn("{task.description}"), BarColumn(), amount, TimeElapsedColumn())
    progress = Progress(*columns, console=Console(stderr=True), transient=True)
    # A Progress draws nothing unless it is entered.
    with progress if show_progress() and not hidden else nullcontext():
        yield ProgressBar(progress, what)


def waiting(what: str) -> AbstractContextManager[object]:
    """Show a spinner until the `with` block ends."""
    return Console(stderr=True).status(what) if show_progress() else nullcontext()
