"""Planted bugs in authentication and permissions. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_PERMISSIONS = (
    bug(
        "permissions-at-proposal",
        "permissions are checked when a write is proposed, not at its place in the log",
        (
            "node.replication.consensus:Consensus.propose",
            "request_id = self._proposals.next_id()",
            "request_id = self._access.store.check(self._access.current(caller), request)"
            " or self._proposals.next_id()",
        ),
        (
            "node.apply.applier:Applier.apply_normal",
            "self.auth.check(identity_of(data), request)",
            "pass",
        ),
    ),
    bug(
        "permissions-cached",
        "a user's cached permissions stay in use after a change of its roles",
        (
            "node.apply.auth_store:AuthStore._put_state",
            "self._set_state(state, self._users, self._roles)",
            "self._state, self.enabled, self.revision = state, state.enabled, state.revision",
        ),
    ),
    bug(
        "permissions-before-read",
        "the permissions of a linearizable read are checked before it waits, and not again",
        (
            "node.kv.reader:Reader.read",
            "self._consensus.linearizable(",
            "self.access.check_read(caller, request) or self._consensus.linearizable(",
        ),
        (
            "node.kv.reader:_Read.start",
            "if reader.access.enabled:",
            "if reader.access.enabled and getattr(request, 'serializable', False):",
        ),
    ),
    bug(
        "login-outlives-password",
        "a token stays valid after its user's password was changed",
        (
            "node.apply.auth_store:AuthStore._user_change_password",
            ", logins_from=self.revision",
            "",
        ),
    ),
    bug(
        "login-overtaken",
        "a login succeeds with a password that was changed while the login waited for the log",
        (
            "node.apply.auth_store:AuthStore.record_login",
            "if request.revision != self.revision:",
            "if False:",
        ),
    ),
    bug(
        "watch-outlives-right",
        "a watch goes on after its user lost the permission to read its keys",
        (
            "node.services.watch:WatchSession.flush",
            "if (revision := self._current_auth_revision()) != self._auth_revision:",
            "if False:",
        ),
    ),
    bug(
        "silent-watch-goes-on",
        "a watch without events does not end when its user's permissions change",
        (
            "node.kv.watches:Watches.sweep",
            "if (auth.enabled, auth.revision) != self._auth_state:",
            "if False:",
        ),
    ),
    bug(
        "snapshot-forgets-users",
        "a snapshot is installed, but the previous users and roles stay",
        (
            "node.apply.applier:Applier.restore",
            "self.auth.restore()",
            "pass",
        ),
    ),
)

BUGS: dict[str, Bug] = {bug.name: bug._replace(needs="administrators") for bug in _PERMISSIONS}
