"""The log entries that give a member its users and roles."""

from __future__ import annotations

from esker.node.api import log_messages as log
from esker.protocol import messages as m
from tests.unit.node.auth_fixture import HASH

USERS = (
    log.UserAddRequest("root", HASH),
    m.AuthUserGrantRoleRequest("root", "root"),
    log.UserAddRequest("ann", HASH),
    m.AuthRoleAddRequest("own"),
    m.AuthUserGrantRoleRequest("ann", "own"),
    m.AuthRoleGrantPermissionRequest("own", m.Permission(m.PermissionType.READWRITE, b"a", b"b")),
    m.AuthEnableRequest(),
)
