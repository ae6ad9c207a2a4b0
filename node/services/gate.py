"""Authenticates a client and checks its `Access` before a method is called."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from esker.node.apply.requests import Caller
from esker.node.auth.access import AccessControl
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import Done
from esker.node.services.methods import Credentials
from esker.protocol.errors import RequestError, UnsupportedForLearner
from esker.protocol.rpcs import Access
from esker.protocol.status import LeaderNeeded


class Gate:
    """While authentication is disabled, every client may call every method."""

    def __init__(self, consensus: Consensus, access: AccessControl) -> None:
        self._consensus = consensus
        self._access = access

    def must_catch_up(self, credentials: Credentials) -> bool:
        """Return whether `catch_up` must be called before the request is served.

        The token may come from an entry that this member has not applied yet. Or the client needs
        a leader and an election has just started. That is when the clients of a dead leader
        arrive, and an error would make Kubernetes relist everything. etcd accepts them, because it
        only notices the failure after a timeout.
        """
        if credentials.needs_leader and self._consensus.electing:
            return True
        return self._access.enabled and self._access.ahead(credentials.token)

    def catch_up(self, credentials: Credentials, done: Done) -> None:
        """Call `done` once everything committed so far is applied, or that has failed. A client
        that needs a leader waits only briefly for an election.

        A forged token can claim to be newer than this member's state. It costs no more than a read,
        because all waiting requests share one ReadIndex round.
        """
        if credentials.needs_leader and not self._consensus.leader:
            self._consensus.after_election(done)
        else:
            self._consensus.linearizable(done)

    @property
    def leaderless(self) -> bool:
        """Whether this member has had no leader for several election timeouts."""
        return self._consensus.leaderless

    def require_leader(self) -> None:
        """Raise LeaderNeeded if this member knows no leader."""
        if not self._consensus.leader:
            raise LeaderNeeded

    def for_voters(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a handler to raise UnsupportedForLearner on a learner."""

        def handle(*arguments: Any) -> Any:
            if self._consensus.is_learner:
                raise UnsupportedForLearner
            return handler(*arguments)

        return handle

    def user_of(self, credentials: Credentials) -> str:
        """Return the name to report a client under, whether or not it is admitted. May be empty."""
        if self._access.enabled:
            with suppress(RequestError):
                return self._access.identify(credentials.token, credentials.common_name).user
        return credentials.common_name

    def is_user(self, credentials: Credentials) -> bool:
        """Return whether authentication is enabled and `credentials` are those of a user."""
        try:
            patient = Credentials(credentials.token, credentials.common_name)
            return self.admit(Access.USER, patient) is not None
        except RequestError:
            return False

    def admit(self, access: Access, credentials: Credentials) -> Caller:
        """Return the request's user, or None if authentication is disabled or the method is public.

        Raises UserEmpty, InvalidAuthToken or PermissionDenied, and LeaderNeeded if the client
        requires a leader and there is none.
        """
        if credentials.needs_leader:
            self.require_leader()
        users = self._access
        if not users.enabled:
            return None
        if access is Access.PUBLIC:
            # Clients send their expired token even when they request a new one, and would retry
            # forever if it were rejected.
            return None
        identity = users.identify(credentials.token, credentials.common_name)
        if access is not Access.USER:
            users.require_root(identity)
        return identity
