"""The commands `user ...`: manage users, their passwords and their roles."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from esker.ctl.options import (
    BAD_ARGUMENTS,
    WORDS,
    Group,
    ask_password,
    client,
    fail,
    no_words,
    only_word,
)
from esker.ctl.output import emit_answer, header_fields
from esker.ctl.role import change, show_names, show_role

INTERACTIVE = click.option(
    "--interactive/--no-interactive",
    default=True,
    help="ask for the password; =false reads it from standard input",
)


@click.group("user", cls=Group)
def user() -> None:
    """Manage users, their passwords and their roles."""


@user.command("add")
@WORDS
@INTERACTIVE
@click.option("--new-user-password", default="", help="the password")
@click.option("--no-password", is_flag=True, help="the user can only log in with a certificate")
def add(words: Sequence[str], interactive: bool, new_user_password: str, no_password: bool) -> None:
    """Create a user: user add <name> or <name>:<password>."""
    name = only_word(words, "user add command requires user name as its argument")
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
    password = ask_password(f"Password of {name}: ")
    if not password:
        fail("empty password", BAD_ARGUMENTS)
    if ask_password(f"Type password of {name} again for confirmation: ") != password:
        fail("given passwords are different", BAD_ARGUMENTS)
    return password


@user.command("passwd")
@WORDS
@INTERACTIVE
def passwd(words: Sequence[str], interactive: bool) -> None:
    """Change the password of a user: user passwd <name>."""
    name = only_word(words, "user passwd command requires user name as its argument")
    body = {"name": name, "password": _new_password(name, interactive)}
    change("auth/user/changepw", body, "Password updated")


@user.command("delete")
@WORDS
def delete(words: Sequence[str]) -> None:
    """Remove a user: user delete <name>."""
    name = only_word(words, "user delete command requires user name as its argument")
    change("auth/user/delete", {"name": name}, f"User {name} deleted")


@user.command("get")
@WORDS
@click.option("--detail", is_flag=True, help="also show what each role permits")
def get(words: Sequence[str], detail: bool) -> None:
    """Show the roles of a user: user get <name>."""
    name = only_word(words, "user get command requires user name as its argument")
    caller = client(table=False)
    answer = caller.call("auth/user/get", {"name": name})
    roles = answer.get("roles", [])
    if detail:
        click.echo(f"User: {name}")
        for role in roles:
            click.echo()
            show_role(role, caller.call("auth/role/get", {"role": role}))
        return
    lines = [f"User: {name}", " ".join(["Roles:", *roles])]
    fields = [*header_fields(answer), *(("Roles", role) for role in roles)]
    emit_answer("AuthUserGetResponse", answer, lines, fields)


@user.command("list")
@WORDS
def user_list(words: Sequence[str]) -> None:
    """Show the names of all users."""
    no_words(words, "user list command requires no arguments")
    show_names(client(table=False).call("auth/user/list", {}), "AuthUserListResponse", "users")


@user.command("grant-role")
@WORDS
def grant_role(words: Sequence[str]) -> None:
    """Give a role to a user: user grant-role <name> <role>."""
    if len(words) != 2:
        message = "user grant command requires user name and role name as its argument"
        fail(message, BAD_ARGUMENTS)
    name, role = words
    body = {"user": name, "role": role}
    change("auth/user/grant", body, f"Role {role} is granted to user {name}")


@user.command("revoke-role")
@WORDS
def revoke_role(words: Sequence[str]) -> None:
    """Take a role from a user: user revoke-role <name> <role>."""
    if len(words) != 2:
        message = "user revoke-role requires user name and role name as its argument"
        fail(message, BAD_ARGUMENTS)
    name, role = words
    body = {"name": name, "role": role}
    change("auth/user/revoke", body, f"Role {role} is revoked from user {name}")
