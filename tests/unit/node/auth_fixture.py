"""A member with authentication on, and users with the permissions a test needs."""

from __future__ import annotations

from esker.node.api.log_messages import UserAddRequest
from esker.node.apply.requests import Identity, Request
from esker.protocol import messages as m
from tests.unit.node.apply_fixture import Machine

READ, WRITE, READWRITE = m.PermissionType
HASH = b"$2b$10$" + b"a" * 53
"""A text in the form of a bcrypt hash."""
ENABLE_AUTH = (
    UserAddRequest("root", HASH),
    m.AuthUserGrantRoleRequest("root", "root"),
    m.AuthEnableRequest(),
)


def as_user(machine: Machine, name: str) -> Identity:
    """`name`, let in just now."""
    return Identity(name, machine.auth.revision)


def done(machine: Machine, *requests: Request) -> None:
    """Apply the requests as root, or anonymously while auth is off. None may be rejected."""
    for request in requests:
        result = machine.apply(request, as_user(machine, "root"))
        assert isinstance(result, m.RevisionResponse), (request, result)


def switch_on(machine: Machine) -> None:
    done(machine, *ENABLE_AUTH)


def new_user(name: str, *permissions: m.Permission) -> list[Request]:
    """The requests that add a user with a role of the same name."""
    user = [UserAddRequest(name, HASH), m.AuthRoleAddRequest(name)]
    grants = [m.AuthRoleGrantPermissionRequest(name, each) for each in permissions]
    return [*user, m.AuthUserGrantRoleRequest(name, name), *grants]


def add_user(machine: Machine, name: str, *permissions: m.Permission) -> None:
    done(machine, *new_user(name, *permissions))
