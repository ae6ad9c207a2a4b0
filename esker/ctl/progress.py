"""Progress indicators and remarks on stderr. The indicators are shown only on a terminal.

rich is imported on first use, because it takes longer to load than most commands take to run.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING

import click

from esker.snapshots.reporter import ProgressBar, Reporter

if TYPE_CHECKING:
    from rich.progress import Progress


class _TerminalBar(ProgressBar):
    def __init__(self, progress: Progress, what: str) -> None:
        self._progress = progress
        self._task = progress.add_task(what, total=None)
        self._done = 0

    def advance(self, done: int, remaining: int | None = None) -> None:
        self._done += done
        self.reach(self._done, None if remaining is None else self._done + remaining)

    def reach(self, done: int, total: int | None) -> None:
        self._progress.update(self._task, completed=done, total=total)


@contextmanager
def _bar(what: str, in_bytes: bool) -> Iterator[ProgressBar]:
    from rich import progress as rich
    from rich.console import Console

    amount = rich.DownloadColumn() if in_bytes else rich.MofNCompleteColumn()
    name = rich.TextColumn("{task.description}")
    columns = name, rich.BarColumn(), amount, rich.TimeElapsedColumn()
    with rich.Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        yield _TerminalBar(progress, what)


class _Terminal(Reporter):
    @property
    def shows_progress(self) -> bool:
        return sys.stderr.isatty()

    def counting(self, what: str, *, in_bytes: bool = False) -> AbstractContextManager[ProgressBar]:
        return _bar(what, in_bytes) if self.shows_progress else super().counting(what)

    def waiting(self, what: str) -> AbstractContextManager[object]:
        if not self.shows_progress:
            return super().waiting(what)
        from rich.console import Console

        return Console(stderr=True).status(what)

    def note(self, line: str) -> None:
        click.echo(line, err=True)


TERMINAL = _Terminal()
