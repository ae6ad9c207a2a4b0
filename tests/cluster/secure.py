"""Members and clients with TLS."""

from __future__ import annotations

import http.client
import ssl
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from esker.process.launcher import initial_cluster
from tests.cluster.certificates import Authority
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import ApiError, Client

QUICK_SECONDS = 7.0
"""Shorter than a member's 10 s timeout for an incomplete request."""


class SecureClient(Client):
    """A client over https."""

    def __init__(self, url: str, context: ssl.SSLContext, timeout_seconds: float = 10.0) -> None:
        super().__init__(url, timeout_seconds)
        parts = urlsplit(url)
        assert parts.hostname
        self._connection = http.client.HTTPSConnection(
            parts.hostname, parts.port, timeout=timeout_seconds, context=context
        )


class SecureMember(Member):
    """A member with an https peer URL. Clients use `context` if its client URL is https too."""

    context: ssl.SSLContext

    def connect(self, timeout_seconds: float = 15.0) -> Client:
        if not self.client_url.startswith("https:"):
            return super().connect(timeout_seconds)
        return SecureClient(self.client_url, self.context, timeout_seconds)


class SecureCluster(Cluster):
    member_class = SecureMember


def context_of(authority: Authority, name: str = "", **kind: Any) -> ssl.SSLContext:
    """A client TLS context that trusts `authority`, with a client certificate if `name` is set."""
    context = ssl.create_default_context(cafile=str(authority.certificate))
    if name:
        context.load_cert_chain(*map(str, authority.issue(name, **kind)))
    return context


def assert_rejected(url: str, context: ssl.SSLContext | None) -> None:
    """Check that a client is rejected before it times out. With no `context`, use plain HTTP."""
    client = SecureClient(url, context, QUICK_SECONDS) if context else Client(url, QUICK_SECONDS)
    with pytest.raises((OSError, http.client.HTTPException, ApiError)) as caught:
        client.put(b"never", b"x")
    assert not isinstance(caught.value, TimeoutError)
    client.close()


def secure_cluster(
    root: Path, authority: Authority, size: int = 3, *, clients: bool = True, **flags: object
) -> Cluster:
    """Members that require certificates of their peers, and with `clients` of those too."""
    cluster = SecureCluster(root, size, flags, token="tls")
    for member in cluster:
        member.context = context_of(authority, f"client-of-{member.name}")
        member.peer_url = member.peer_url.replace("http:", "https:")
        if clients:
            member.client_url = member.client_url.replace("http:", "https:")
        certificate, key = map(str, authority.issue(member.name))
        for prefix in ("", "peer-") if clients else ("peer-",):
            member.flags |= {
                f"{prefix}cert-file": certificate,
                f"{prefix}key-file": key,
                f"{prefix}trusted-ca-file": str(authority.certificate),
                f"{prefix}client-cert-auth": "true",
            }
    for member in cluster:
        member.flags["initial-cluster"] = initial_cluster(cluster)
    return cluster
