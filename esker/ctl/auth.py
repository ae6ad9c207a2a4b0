"""The commands `auth enable|disable|status`: switch authentication on or off for the whole
cluster.
"""

from __future__ import annotations

from collections.abc import Sequence

import click

from esker.ctl.client import CallError, Client
from esker.ctl.options import WORDS, Group, client, no_words
from esker.ctl.output import emit_answer, header_fields

ROOT_WITHOUT_ROLE = "etcdserver: root user does not have root role"


@click.group("auth", cls=Group)
def auth() -> None:
    """Enable or disable authentication."""


@auth.command("enable")
@WORDS
def enable(words: Sequence[str]) -> None:
    """Require a login for all requests. The user root must exist and have a password."""
    no_words(words, "auth enable command does not accept any arguments")
    _enable(client())
    click.echo("Authentication Enabled")


def _enable(caller: Client) -> None:
    """Enable authentication. If the user root does not have the role root yet, grant this role
    first.
    """
    try:
        caller.call("auth/enable", {})
        return
    except CallError as error:
        if error.message != ROOT_WITHOUT_ROLE:
            raise
    try:
        caller.call("auth/role/add", {"name": "root"})
    except CallError as error:
        if error.message != "etcdserver: role name already exists":
            raise
    caller.call("auth/user/grant", {"user": "root", "role": "root"})
    caller.call("auth/enable", {})


@auth.command("disable")
@WORDS
def disable(words: Sequence[str]) -> None:
    """Allow all requests without a login."""
    no_words(words, "auth disable command does not accept any arguments")
    client().call("auth/disable", {})
    click.echo("Authentication Disabled")


@auth.command("status")
@WORDS
def status(words: Sequence[str]) -> None:
    """Show whether authentication is enabled, and the revision of users and roles."""
    no_words(words, "auth status command does not accept any arguments")
    answer = client(table=False).call("auth/status", {})
    enabled, revision = answer.get("enabled", False), int(answer.get("authRevision", 0))
    lines = [f"Authentication Status: {str(enabled).lower()}", f"AuthRevision: {revision}"]
    fields = [*header_fields(answer), ("Enabled", enabled), ("AuthRevision", revision)]
    emit_answer("AuthStatusResponse", answer, lines, fields)
