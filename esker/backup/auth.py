"""Asks a cluster for the state of its users and roles."""

from __future__ import annotations

import logging
from contextlib import suppress

from esker.backup.files import NO_USERS_YET, UNKNOWN_AUTH, Auth
from esker.client import (
    AuthenticationFailed,
    AuthNotEnabled,
    BlockingClient,
    Error,
    Unimplemented,
    rpcs,
)
from esker.client.probes import read_gauge
from esker.protocol.messages import AuthenticateRequest

log = logging.getLogger(__name__)

ROOT_ADVICE = (
    "With authentication enabled, `backup run` needs a --user that has the root role. If its"
    " password was changed or restored, restart it with the one that is valid now"
)
METRIC_ADVICE = (
    "changes of users and roles cannot be followed, so a restore needs --old-auth. etcd before 3.5"
    " must be 3.4.8 or later, and serve /metrics on its gRPC port"
)


class AuthReader:
    """etcd 3.4 has no AuthStatus. There, a metric has the revision, and the error of a failed login
    shows whether authentication is enabled. An anonymous request would not, because a client
    certificate counts as a login.
    """

    def __init__(self, client: BlockingClient) -> None:
        self._client = client
        self._last = Auth()

    def read(self) -> Auth:
        """The result may be UNKNOWN_AUTH. Raises the client's errors."""
        with suppress(Unimplemented):
            status = self._client.call(rpcs.AUTH_STATUS)
            return Auth(status.authRevision, status.enabled)
        revision = self._revision_from_metrics()
        if_enabled = Auth(revision, enabled=True) if revision else UNKNOWN_AUTH
        # etcd logs and counts failed logins, so avoid them. Disabling would raise the revision.
        if self._last != if_enabled:
            is_enabled = revision != NO_USERS_YET.revision and self._checks_passwords()
            self._last = if_enabled if is_enabled else Auth(revision)
            if self._last == UNKNOWN_AUTH:
                log.warning(METRIC_ADVICE)
        return self._last

    def _revision_from_metrics(self) -> int:
        """Return 0 if no endpoint reports it."""
        revision, settings = 0, self._client.settings
        for endpoint in self._client.endpoints:
            with suppress(Error):
                reported = read_gauge(settings, endpoint, "etcd_debugging_auth_revision")
                revision = max(revision, int(reported))
        return revision

    def _checks_passwords(self) -> bool:
        try:
            with suppress(AuthenticationFailed):
                self._client.call(rpcs.AUTHENTICATE, AuthenticateRequest("eskerctl-backup-probe"))
        except AuthNotEnabled:
            return False
        return True
