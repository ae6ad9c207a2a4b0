"""Client TLS setup, with readable errors for bad files and failed connections."""

from __future__ import annotations

import os
import ssl
from typing import NamedTuple

from esker.node.net.tls_trust import configure_trust


class BadFile(Exception):
    """A certificate or key file is unusable."""


class Files(NamedTuple):
    """Paths of the TLS files; empty if not set."""

    ca: str = ""
    cert: str = ""
    key: str = ""


def make_context(files: Files, *, skip_verify: bool) -> ssl.SSLContext:
    """Build the TLS context. Raises BadFile if a file is missing or invalid."""
    if bool(files.cert) != bool(files.key):
        raise BadFile(
            "a client certificate and its key must be given together: "
            f"only {files.cert or files.key} is given"
        )
    for path in filter(None, files):
        _check_readable(path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        configure_trust(context, files.ca)
    except ssl.SSLError as error:
        raise BadFile(f"{files.ca} contains no PEM certificate") from error
    if skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if files.cert:
        _load_pair(context, files)
    return context


def _check_readable(path: str) -> None:
    try:
        with open(path, "rb"):
            pass
    except OSError as error:
        raise BadFile(f"open {path}: {(error.strerror or str(error)).lower()}") from error


def _load_pair(context: ssl.SSLContext, files: Files) -> None:
    def no_password() -> str:
        raise BadFile(f"{files.key} is encrypted; remove its password first")

    try:
        context.load_cert_chain(files.cert, files.key, no_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            text = f"the key in {files.key} does not match the certificate in {files.cert}"
        else:
            text = f"{files.cert} or {files.key} is not in PEM format"
        raise BadFile(text) from error


CERTIFICATE_REQUIRED = "the server requires a valid client certificate (--cert and --key)"
CERTIFICATE_REJECTED = "the server rejected the client certificate"
_ALERTS = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": CERTIFICATE_REQUIRED,
    "SSLV3_ALERT_BAD_CERTIFICATE": CERTIFICATE_REQUIRED,
    "SSLV3_ALERT_HANDSHAKE_FAILURE": CERTIFICATE_REQUIRED,
    "TLSV1_ALERT_UNKNOWN_CA": f"{CERTIFICATE_REJECTED}: it does not trust the certificate's CA",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": f"{CERTIFICATE_REJECTED}: it has expired",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": f"{CERTIFICATE_REJECTED}: it was revoked",
    "WRONG_VERSION_NUMBER": "the server does not use TLS (try http://)",
    "RECORD_LAYER_FAILURE": "the server does not use TLS (try http://)",
}


CLOSED = "the server closed the connection, perhaps because of the client certificate"
"""A server that rejects the certificate sends an alert and closes the connection. A client that is
still writing its request at that point never sees the alert.
"""


def describe_failure(error: BaseException, *, secure: bool = False) -> str:
    """Explain why a connection failed. With `secure`, a disconnect may be a rejected handshake."""
    if isinstance(error, TimeoutError):
        return "timed out waiting for a response"
    if isinstance(error, ssl.SSLError) or (secure and isinstance(error, ConnectionError)):
        return _describe_tls_error(error)
    if isinstance(error, OSError) and error.errno:
        # asyncio replaces the system's text. Resolver errors have negative numbers.
        return os.strerror(error.errno) if error.errno > 0 else str(error.strerror)
    return str(error) or type(error).__name__


def _describe_tls_error(error: ssl.SSLError | ConnectionError) -> str:
    if isinstance(error, ssl.SSLEOFError | ConnectionError):
        return CLOSED
    if isinstance(error, ssl.SSLCertVerificationError):
        text = f"the server's certificate is not valid: {error.verify_message}"
        return f"{text} (pass the CA with --cacert)" if "issuer" in text or "self" in text else text
    return _ALERTS.get(error.reason or "", str(error.reason or error))
