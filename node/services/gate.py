"""Gate: checks the credentials of a client before a method is called.

Each method states its `Access`: which clients may call it. A method without an `Access` is closed
to every client. A caller is the user that a request comes from, or None while authentication is
off.
"""

from __future__ import annotations

from typing import assert_never

from esker.node.api.status import LeaderNeeded
from esker.node.apply.requests import Caller
from esker.node.auth.access import AccessControl
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import Done
from esker.node.services.methods import Access, Credentials


class Gate:
    """Finds the user that a client's credentials belong to, and checks whether this user may
    call a method. While authentication is off, every client may call every method.
    """

    def __init__(self, consensus: Consensus, access: AccessControl) -> None:
        self._consensus = consensus
        self._access = access

    def behind(self, credentials: Credentials) -> bool:
        """Return whether the caller must call `catch_up` before it serves the request.

        There are two reasons. The token may come from an entry of the log that this member has not
        applied yet. Or the client needs a leader, and an election has just begun. The clients of a
        dead leader arrive at this moment, and an error would make Kubernetes load all objects
        again. etcd accepts these clients, because it notices the death only after a timeout.
        """
        if credentials.needs_leader and self._consensus.electing:
            return True
        return self._access.enabled and self._access.ahead(credentials.token)

    def catch_up(self, credentials: Credentials, done: Done) -> None:
        """Call `done` when this member has applied every entry that is committed now, or when that
        has failed. A client that needs a leader waits for an election only for a short time.

        A client can forge a token that seems to be newer than this member's state. Such a token
        costs the cluster no more than a read, because all waiting requests share one question to
        the leader.
        """
        if credentials.needs_leader and not self._consensus.leader:
            self._consensus.after_election(done)
        else:
            self._consensus.linearizable(done)

    @property
    def leaderless(self) -> bool:
        """Whether this member has known no leader for several election timeouts."""
        return self._consensus.leaderless

    def require_leader(self) -> None:
        """Raise LeaderNeeded if this member knows no leader."""
        if not self._consensus.leader:
            raise LeaderNeeded

    def admit(self, access: Access, credentials: Credentials) -> Caller:
        """Return the user that the request comes from. Return None while authentication is off, and
        for public methods.

        Raise UserEmpty if there are no credentials, InvalidAuthToken if the token is invalid, and
        PermissionDenied if the user may not call the method. Raise LeaderNeeded if this member
        knows no leader and the client has asked for an error in this case.
        """
        if credentials.needs_leader:
            self.require_leader()
        users = self._access
        if not users.enabled:
            return None
        match access:
            case Access.PUBLIC:
                # Do not check the token. A client sends its invalid token even when it asks for a
                # new one, and would ask again without end if the token were refused.
                return None
            case Access.USER:
                return users.identify(credentials.token, credentials.common_name)
            case Access.ROOT:
                identity = users.identify(credentials.token, credentials.common_name)
                users.require_root(identity)
                return identity
        assert_never(access)
