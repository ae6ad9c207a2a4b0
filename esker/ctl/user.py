"""`user ...`: manage users, their passwords and their roles."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    Group,
    fail,
    new_client,
    prompt_password,
    require_no_args,
    single_arg,
)
from esker.ctl.output import emit_response, header_fields
from esker.ctl.role import change, show_names, show_role

INTERACTIVE = click.option(
    "--interactive/--no-interactive",
    default=True,
    help="prompt for the password; =false reads it from standard input",
)


@click.group("user", cls=Group)
def user() -> None:
    """Manage users, their passwords and their roles."""


@user.command("add")
@ARGS
@INTERACTIVE
@click.option("--new-user-password", default="", help="the password")
@click.option("--no-password", is_flag=True, help="the user can only log in with a certificate")
def add(args: Sequence[str], interactive: bool, new_user_password: str, no_password: bool) -> None:
    """Create a user: user add <name> or <name>:<password>."""
    name = single_arg(args, "user add command requires user name as its argument")
    if no_password:
        body = {"name": name, "options": {"no_password": True}}
    elif new_user_password:
        body = {"name": name, "password": new_user_password}
    elif ":" in name:
        name, _, password = name.partition(":")
        if not name:
            fail("empty user name is not allowed", BAD_ARGUMENTS)
        body = {"name": name, "password": password}
    else:
        body = {"name": name, "password": _new_password(name, interactive)}
    change("auth/user/add", body, f"User {name} created")


def _new_password(name: str, interactive: bool) -> str:
    if not interactive:
        return sys.stdin.readline().rstrip("\r\n")
    password = prompt_password(f"Password of {name}: ")
    if not password:
        fail("empty password", BAD_ARGUMENTS)
    if prompt_password(f"Type password of {name} again for confirmation: ") != password:
        fail("given passwords are different", BAD_ARGUMENTS)
    return password


@user.command("passwd")
@ARGS
@INTERACTIVE
def passwd(args: Sequence[str], interactive: bool) -> None:
    """Change the password of a user: user passwd <name>."""
    name = single_arg(args, "user passwd command requires user name as its argument")
    body = {"name": name, "password": _new_password(name, interactive)}
    change("auth/user/changepw", body, "Password updated")


@user.command("delete")
@ARGS
def delete(args: Sequence[str]) -> None:
    """Delete a user: user delete <name>."""
    name = single_arg(args, "user delete command requires user name as its argument")
    change("auth/user/delete", {"name": name}, f"User {name} deleted")


@user.command("get")
@ARGS
@click.option("--detail", is_flag=True, help="also show each role's permissions")
def get(args: Sequence[str], detail: bool) -> None:
    """Show the roles of a user: user get <name>."""
    name = single_arg(args, "user get command requires user name as its argument")
    client = new_client(table=False)
    response = client.call("auth/user/get", {"name": name})
    roles = response.get("roles", [])
    if detail:
        click.echo(f"User: {name}")
        for role in roles:
            click.echo()
            show_role(role, client.call("auth/role/get", {"role": role}))
        return
    lines = [f"User: {name}", " ".join(["Roles:", *roles])]
    fields = [*header_fields(response), *(("Roles", role) for role in roles)]
    emit_response("AuthUserGetResponse", response, lines, fields)


@user.command("list")
@ARGS
def user_list(args: Sequence[str]) -> None:
    """List all users."""
    require_no_args(args, "user list command requires no arguments")
    show_names(new_client(table=False).call("auth/user/list", {}), "AuthUserListResponse", "users")


@user.command("grant-role")
@ARGS
def grant_role(args: Sequence[str]) -> None:
    """Grant a role to a user: user grant-role <name> <role>."""
    if len(args) != 2:
        message = "user grant command requires user name and role name as its argument"
        fail(message, BAD_ARGUMENTS)
    name, role = args
    body = {"user": name, "role": role}
    change("auth/user/grant", body, f"Role {role} is granted to user {name}")


@user.command("revoke-role")
@ARGS
def revoke_role(args: Sequence[str]) -> None:
    """Revoke a role from a user: user revoke-role <name> <role>."""
    if len(args) != 2:
        message = "user revoke-role requires user name and role name as its argument"
        fail(message, BAD_ARGUMENTS)
    name, role = args
    body = {"name": name, "role": role}
    change("auth/user/revoke", body, f"Role {role} is revoked from user {name}")
