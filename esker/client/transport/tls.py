"""Client TLS setup, with readable errors for bad files and failed connections."""

from __future__ import annotations

import os
import ssl

from esker.client.errors import InvalidSettings
from esker.client.settings import Settings
from esker.protocol.secret import secure
from esker.protocol.tls_trust import configure_trust


def make_context(settings: Settings, protocol: str) -> ssl.SSLContext:
    """Build a TLS context that offers `protocol`. Raises InvalidSettings for a bad file."""
    if bool(settings.cert) != bool(settings.key):
        raise InvalidSettings(
            "a client certificate and its key must be given together: "
            f"only {settings.cert or settings.key} is given"
        )
    for path in filter(None, (settings.cacert, settings.cert, settings.key)):
        _check_readable(path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols([protocol])
    if settings.has_secret:
        try:
            secure(context, settings.read_secrets())
        except ImportError as error:
            raise InvalidSettings("a secret needs `pip install esker-client[secret]`") from error
        return context
    try:
        configure_trust(context, settings.cacert)
    except ssl.SSLError as error:
        raise InvalidSettings(f"{settings.cacert} contains no PEM certificate") from error
    if settings.skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if settings.cert:
        _load_pair(context, settings.cert, settings.key)
    return context


def _check_readable(path: str) -> None:
    try:
        with open(path, "rb"):
            pass
    except OSError as error:
        raise InvalidSettings(f"open {path}: {(error.strerror or str(error)).lower()}") from error


def _load_pair(context: ssl.SSLContext, cert: str, key: str) -> None:
    def no_password() -> str:
        raise InvalidSettings(f"{key} is encrypted; remove its password first")

    try:
        context.load_cert_chain(cert, key, no_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            text = f"the key in {key} does not match the certificate in {cert}"
        else:
            text = f"{cert} or {key} is not in PEM format"
        raise InvalidSettings(text) from error


TIMED_OUT = "timed out waiting for a response"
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
        return TIMED_OUT
    if isinstance(error, ssl.SSLError) or (secure and isinstance(error, ConnectionError)):
        return _describe_tls_error(error)
    if isinstance(error, ConnectionRefusedError):
        return "Connection refused"
    if isinstance(error, OSError) and getattr(error, "winerror", None):
        return str(error.strerror)  # Windows reports most network errors as EINVAL.
    if isinstance(error, OSError) and error.errno:
        # asyncio replaces the system's text. Resolver errors have negative numbers.
        return os.strerror(error.errno) if error.errno > 0 else str(error.strerror)
    return str(error) or type(error).__name__


def _describe_tls_error(error: ssl.SSLError | ConnectionError) -> str:
    if isinstance(error, ssl.SSLEOFError | ConnectionError):
        return CLOSED
    if isinstance(error, ssl.SSLCertVerificationError):
        text = f"the server's certificate is not valid: {error.verify_message}"
        hint = "pass the CA with --cacert, or its secret with --secret-file"
        return f"{text} ({hint})" if "issuer" in text or "self" in text else text
    return _ALERTS.get(error.reason or "", str(error.reason or error))
