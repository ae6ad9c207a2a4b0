"""The TLS settings of a client. An error of a file or of a handshake becomes a text that names its
cause.
"""

from __future__ import annotations

import ssl
from typing import NamedTuple

from esker.node.net.tls_trust import configure_trust


class BadFile(Exception):
    """Raised when a file with certificates or a key cannot be used."""


class Files(NamedTuple):
    """The paths of the files for TLS. A path is empty if there is no such file."""

    ca: str = ""
    cert: str = ""
    key: str = ""


def make_context(files: Files, *, skip_verify: bool) -> ssl.SSLContext:
    """Read the files, and return the context for all connections. Raises BadFile if a file is
    missing or has the wrong content.
    """
    if bool(files.cert) != bool(files.key):
        raise BadFile(
            "a client certificate needs its key, and a key its certificate: "
            f"only {files.cert or files.key} is given"
        )
    for path in filter(None, files):
        _check_readable(path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        configure_trust(context, files.ca)
    except ssl.SSLError as error:
        raise BadFile(f"{files.ca} has no certificate in the PEM format") from error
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
            text = f"the key in {files.key} does not belong to the certificate in {files.cert}"
        else:
            text = f"{files.cert} or {files.key} is not in the PEM format"
        raise BadFile(text) from error


NEEDS_CERTIFICATE = "the server requires a valid client certificate (--cert and --key)"
REFUSES_CERTIFICATE = "the server does not accept the client certificate"
_ALERTS = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": NEEDS_CERTIFICATE,
    "SSLV3_ALERT_BAD_CERTIFICATE": NEEDS_CERTIFICATE,
    "SSLV3_ALERT_HANDSHAKE_FAILURE": NEEDS_CERTIFICATE,
    "TLSV1_ALERT_UNKNOWN_CA": f"{REFUSES_CERTIFICATE}: it does not trust the certificate's CA",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": f"{REFUSES_CERTIFICATE}: it has expired",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": f"{REFUSES_CERTIFICATE}: it was revoked",
    "WRONG_VERSION_NUMBER": "the server does not use TLS (try http://)",
    "RECORD_LAYER_FAILURE": "the server does not use TLS (try http://)",
}


CLOSED = "the server closed the connection, perhaps because of the client certificate"
"""A server that refuses the certificate sends an alert and closes the connection. If the client
still writes its request at that moment, it does not receive the alert.
"""


def explained(error: ssl.SSLError | ConnectionError) -> str:
    """Return the reason why a secure connection failed."""
    if isinstance(error, ssl.SSLEOFError | ConnectionError):
        return CLOSED
    if isinstance(error, ssl.SSLCertVerificationError):
        text = f"the certificate of the server is not valid: {error.verify_message}"
        return f"{text} (--cacert names the CA)" if "issuer" in text or "self" in text else text
    return _ALERTS.get(error.reason or "", str(error.reason or error))
