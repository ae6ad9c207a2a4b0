"""Certificate verification rules for every TLS context, in members and in eskerctl.

The rules follow Go's, so that certificates that work with etcd work here too. The remaining
differences are in docs/differences.md, and tests/unit/node/net/test_tls_trust.py has the full
matrix.
"""

from __future__ import annotations

import ssl
from typing import Any


def configure_trust(context: ssl.SSLContext, ca_file: str) -> None:
    """Make every certificate in `ca_file` a trust anchor, whether or not it is self-signed.
    Without a file, a client context trusts the system's CAs. Raises OSError.
    """
    # Assign the flags instead of adding to them: Python 3.13's default contexts have
    # VERIFY_X509_STRICT, which rejects common CAs such as those from `openssl req -x509`.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False
    if ca_file:
        context.load_verify_locations(ca_file)
    elif context.protocol == ssl.PROTOCOL_TLS_CLIENT:
        context.load_default_certs()


def presented_serials(connection: ssl.SSLObject) -> list[int]:
    """Return the serial numbers of the certificates that the other side sent, leaf first."""
    return [int(certificate["serialNumber"], 16) for certificate in _presented(connection)]


def presented_expiry(connection: ssl.SSLSocket) -> float | None:
    """Return when the chain that the other side sent expires (Unix seconds), if it sent one."""
    ends = (ssl.cert_time_to_seconds(each["notAfter"]) for each in _presented(connection))
    return min(ends, default=None)


def _presented(connection: Any) -> list[dict[str, Any]]:
    # Python 3.13 makes this method public, but its version returns undecoded certificates.
    chain = connection._sslobj.get_unverified_chain()  # noqa: SLF001
    return [each.get_info() for each in chain or ()]
