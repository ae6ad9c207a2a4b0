"""`top`: shows which clients and prefixes cause the load."""

from __future__ import annotations

import os
import signal
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.text import Text

from esker.analyzer.findings import counted
from esker.client import BlockingClient, Unavailable
from esker.ctl.options import error_text, new_client, until_interrupted, write_format
from esker.ctl.output import emit
from esker.ctl.parsing import Command
from esker.doctor.activity import measure
from esker.node.traffic.report import COLUMNS, ROWS, WINDOW_SECONDS, Report, Row
from esker.objects.units import human_bytes

_WIDTH = 140
"""Of output that does not go to a terminal."""
_BUSIEST_WIDTH_MIN = 20


def _count(rate: float) -> str:
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"


def _bytes(rate: float) -> str:
    return human_bytes(round(rate))


_CELLS: dict[str, tuple[str, Callable[[float], str]]] = {
    "calls": ("CALLS/S", _count),
    "written": ("WRITTEN/S", _bytes),
    "read": ("READ/S", _bytes),
    "errors": ("ERRORS/S", _count),
    "watchers": ("WATCHERS", _count),
    "lag": ("LAG", _count),
}


@click.command("top", cls=Command)
@click.option("--once", is_flag=True, help="print one measurement, also on a terminal")
@click.option("--sort", type=click.Choice(COLUMNS), default="load", help="order of the rows [load]")
@click.option("--limit", type=click.IntRange(1, ROWS), default=10, help="rows per table [10]")
@until_interrupted
def top(*, once: bool, sort: str, limit: int) -> None:
    """Show which clients and prefixes cause the load, on all members.

    Each measurement takes two seconds. On a terminal, the display is refreshed until you press q
    or Ctrl-C. For etcd, only writes can be shown. Needs the root role if authentication is enabled.
    """
    client, console = new_client(table=False), Console(highlight=False)
    terminal = sys.stdout.isatty()
    if terminal and not once and write_format() == "simple":
        with _until_q():
            _follow(client, console, sort, limit)
        return
    report = _ranked(measure(client), sort, limit)
    emit(
        simple=map(str, _lines(report, console.width if terminal else _WIDTH)),
        json=lambda: msgspec.to_builtins(report),
        fields=_fields(report),
    )


@contextmanager
def _until_q() -> Iterator[None]:
    """End the block when the user presses q, even in the middle of a measurement."""
    if not sys.stdin.isatty():
        yield
        return
    keyboard, pressed = sys.stdin.fileno(), threading.Event()

    def listen() -> None:
        while key := os.read(keyboard, 1):
            if key in b"qQ":
                pressed.set()
                os.kill(os.getpid(), signal.SIGTERM)
                return

    mode = termios.tcgetattr(keyboard)
    # Whoever sends this signal, the terminal must be restored.
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        tty.setcbreak(keyboard, termios.TCSANOW)
        threading.Thread(target=listen, daemon=True).start()
        yield
    except KeyboardInterrupt:
        if not pressed.is_set():
            raise
    finally:
        termios.tcsetattr(keyboard, termios.TCSAFLUSH, mode)
        signal.signal(signal.SIGTERM, handler)


def _follow(client: BlockingClient, console: Console, sort: str, limit: int) -> None:
    """Refresh the screen until interrupted. An outage is shown, but does not end the command."""
    with console.status("measuring"):
        report, problem = measure(client), ""
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            tables = max(1, sum(map(bool, (report.clients, report.prefixes, report.writers))))
            notes = len(list(_summary(report))) + (1 if problem else 0)
            fitting = max(1, (console.height - notes) // tables - 2)
            lines = list(_lines(_ranked(report, sort, min(limit, fitting)), console.width))
            if problem:
                lines.insert(0, Text(f"Not updating: {problem}", "bold red"))
            screen = Text("\n", no_wrap=True, overflow="ellipsis").join(lines)
            live.update(screen, refresh=True)
            try:
                report, problem = measure(client), ""
            except Unavailable as error:
                problem = error_text(error)
                time.sleep(WINDOW_SECONDS)


def _ranked(report: Report, sort: str, limit: int) -> Report:
    """Rows with nothing but idle watchers are shown only when sorting by watchers."""
    tables = {}
    for name in ("clients", "prefixes", "writers"):
        rows = [row for row in getattr(report, name) if row.load or row.lag or getattr(row, sort)]
        tables[name] = sorted(rows, key=attrgetter(sort), reverse=True)[:limit]
    return msgspec.structs.replace(report, **tables)


def _summary(report: Report) -> Iterator[Text]:
    total = report.total
    if report.source == "watch":
        yield Text(f"{_count(total.calls)} writes/s, {_bytes(total.written)}/s", "bold")
        yield Text("etcd does not report clients, reads or errors. These writes come from a watch.")
        if report.sampled:
            yield Text("The watch could not keep up, so the figures are extrapolated.", "yellow")
        return
    missing = [member for member in report.members if member.error]
    reached = f"{len(report.members) - len(missing)} of " if missing else ""
    yield Text(
        f"{reached}{counted(len(report.members), 'member')}:"
        f" {_count(total.calls)} calls/s, {_bytes(total.written)}/s written,"
        f" {_bytes(total.read)}/s read, {_count(total.errors)} errors/s,"
        f" {counted(total.watchers, 'watcher')}",
        "bold",
    )
    for member in missing:
        yield Text(f"The clients of {member.name} are missing: {member.error}", "yellow")


def _lines(report: Report, width: int) -> Iterator[Text]:
    yield from _summary(report)
    columns = list(_CELLS)[:2] if report.source == "watch" else list(_CELLS)
    writes = [column for column in columns if column in ("calls", "written", "errors")]
    tables = [
        (
            _grid("KUBERNETES WRITER", report.writers, columns, writes),
            "BUSIEST PREFIX",
            report.writers,
        ),
        (_grid("CLIENT", report.clients, columns, columns), "BUSIEST PREFIX", report.clients),
        (_grid("PREFIX", report.prefixes, columns, columns), "BUSIEST CLIENT", report.prefixes),
    ]
    grids = [line for grid, _, rows in tables if rows for line in grid]
    if not grids:
        yield Text("\nNothing happened during the measurement.")
        return
    name_width, *widths = (max(map(len, column)) for column in zip(*grids, strict=True))
    room = width - sum(widths) - 2 * len(widths)
    name_width = min(name_width, max(room, 20))
    room -= name_width + 2
    for grid, title, rows in tables:
        if not rows:
            continue
        yield Text()
        lasts = [title if any(row.busiest for row in rows) else "", *(r.busiest for r in rows)]
        for position, ((name, *cells), last) in enumerate(zip(grid, lasts, strict=True)):
            parts = [_fit(name, name_width).ljust(name_width), *map(str.rjust, cells, widths)]
            parts += [_fit(last, room)] if room >= _BUSIEST_WIDTH_MIN else []
            yield Text("  ".join(parts).rstrip(), "" if position else "bold cyan")


def _grid(
    title: str, rows: Sequence[Row], columns: Sequence[str], known: Sequence[str]
) -> list[list[str]]:
    """Return a table's titles and cells. The columns that are not `known` are left blank."""
    grid = [[title, *(_CELLS[column][0] if column in known else "" for column in columns)]]
    for row in rows:
        values = {column: getattr(row, column) for column in known}
        cells = {name: _CELLS[name][1](value) if value else "-" for name, value in values.items()}
        grid.append([_name(row), *(cells.get(column, "") for column in columns)])
    return grid


def _name(row: Row) -> str:
    return "@".join(filter(None, (row.name, row.address)))


def _fit(text: str, width: int) -> str:
    """Shorten in the middle, because prefixes differ at their end."""
    if len(text) <= width:
        return text
    head = (width - 1) // 3
    return f"{text[:head]}…{text[head + 1 - width :]}"


def _fields(report: Report) -> Iterator[tuple[str, object]]:
    tables = {"Client": report.clients, "Prefix": report.prefixes, "Writer": report.writers}
    for title, rows in tables.items():
        for row in rows:
            yield title, _name(row)
            yield from ((column.capitalize(), getattr(row, column)) for column in COLUMNS)
            yield "", None
