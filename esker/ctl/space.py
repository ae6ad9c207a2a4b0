"""`space` and `space explain`: show what fills a database, and why."""

from __future__ import annotations

import os

import click

from esker.analyzer.explain import explain
from esker.ctl.options import Group, fail, new_client, take_format
from esker.ctl.progress import counting
from esker.ctl.recover import recover
from esker.ctl.space_source import add_times, database_file, space_report
from esker.ctl.space_view import show_report, show_steps
from esker.ctl.times import BACKUP, read_timeline
from esker.ctl.ui.page import page_of

_FROM = click.option(
    "--from", "path", default="", help="a snapshot, etcd database or data directory"
)
_SOURCE = "eskerctl.space"


@click.group("space", cls=Group, invoke_without_command=True)
@_FROM
@click.option("--prefix", default="", help="show only keys with this prefix")
@BACKUP
@click.pass_context
def space(ctx: click.Context, path: str, prefix: str, backup: str | None) -> None:
    """Show what fills the database of a cluster or a file (--from), and why.

    With -w html, print a self-contained page with a treemap.
    """
    ctx.meta[_SOURCE] = path
    if ctx.invoked_subcommand is not None:
        return
    html = take_format("html")
    report = space_report(path, os.fsencode(prefix))
    add_times(report, read_timeline(None if path else new_client(table=False), backup))
    if html:
        name = os.path.basename(os.path.abspath(path)) if path else "the cluster"
        click.echo(page_of(report, name).encode())
    else:
        show_report(report)


@space.command("explain")
@click.argument("name", metavar="KEY")  # An argument called "key" would displace the flag --key.
@_FROM
@click.option("--show-secrets", is_flag=True, help="show passwords and the data of Secrets")
@click.pass_context
def explain_key(ctx: click.Context, name: str, path: str, *, show_secrets: bool) -> None:
    """Show who changes a key and how, and its newest value."""
    with (
        database_file(path or ctx.meta[_SOURCE]) as file,
        counting("analyzing", in_bytes=True) as progress,
    ):
        found = explain(os.fsencode(name), file, progress.reach, reveal=show_secrets)
    if found is None:
        fail(f"the database has no revision of key {name}")
    show_steps(found)


space.add_command(recover)
