"""`auth enable|disable|status`: turn authentication on or off for the whole cluster."""

from __future__ import annotations

from collections.abc import Sequence

import click

from esker.ctl.client import CallError, Client
from esker.ctl.options import ARGS, Group, new_client, require_no_args
from esker.ctl.output import emit_response, header_fields

ROOT_WITHOUT_ROLE = "etcdserver: root user does not have root role"


@click.group("auth", cls=Group)
def auth() -> None:
    """Enable or disable authentication."""


@auth.command("enable")
@ARGS
def enable(args: Sequence[str]) -> None:
    """Require authentication for all requests. The root user must exist and have a password."""
    require_no_args(args, "auth enable command does not accept any arguments")
    _enable(new_client())
    click.echo("Authentication Enabled")


def _enable(client: Client) -> None:
    """Enable authentication, first granting the root role to the root user if necessary."""
    try:
        client.call("auth/enable", {})
        return
    except CallError as error:
        if error.message != ROOT_WITHOUT_ROLE:
            raise
    try:
        client.call("auth/role/add", {"name": "root"})
    except CallError as error:
        if error.message != "etcdserver: role name already exists":
            raise
    client.call("auth/user/grant", {"user": "root", "role": "root"})
    client.call("auth/enable", {})


@auth.command("disable")
@ARGS
def disable(args: Sequence[str]) -> None:
    """Allow all requests without authentication."""
    require_no_args(args, "auth disable command does not accept any arguments")
    new_client().call("auth/disable", {})
    click.echo("Authentication Disabled")


@auth.command("status")
@ARGS
def status(args: Sequence[str]) -> None:
    """Show whether authentication is enabled, and the auth revision."""
    require_no_args(args, "auth status command does not accept any arguments")
    response = new_client(table=False).call("auth/status", {})
    enabled, revision = response.get("enabled", False), int(response.get("authRevision", 0))
    lines = [f"Authentication Status: {str(enabled).lower()}", f"AuthRevision: {revision}"]
    fields = [*header_fields(response), ("Enabled", enabled), ("AuthRevision", revision)]
    emit_response("AuthStatusResponse", response, lines, fields)
