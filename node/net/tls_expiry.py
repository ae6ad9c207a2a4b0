"""When certificates expire, for /metrics, the log and `eskerctl doctor`. Times are Unix seconds."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from esker.node.runtime.feature import Feature

if TYPE_CHECKING:
    from cryptography import x509
    from prometheus_client import Metric

log = logging.getLogger("esker.tls")

DAY_SECONDS = 86_400
WARNING_SECONDS = 14 * DAY_SECONDS
"""Automatic renewal typically happens 30 days ahead, so by now it has failed."""
CRITICAL_SECONDS = 3 * DAY_SECONDS
CHECK_SECONDS = 60.0


def read_expiry(certificate_file: str, ca_file: str) -> tuple[float | None, float | None]:
    """Return when a certificate chain and a CA bundle expire; None for a file that is not given.

    A chain expires with its first certificate to do so. A bundle may keep retired CAs, so only the
    chain's issuer counts, or if that is not in the bundle, the CA that lasts longest.
    Raises OSError.
    """
    chain, bundle = _read(certificate_file), _read(ca_file)
    issuers = [ca for ca in bundle if any(ca.subject == each.issuer for each in chain)]
    return min(map(_end, chain), default=None), max(map(_end, issuers or bundle), default=None)


def _read(path: str) -> list[x509.Certificate]:
    if not path:
        return []
    from cryptography import x509  # Slow to import, and not needed without TLS.

    try:
        return x509.load_pem_x509_certificates(Path(path).read_bytes())
    except (ValueError, x509.InvalidVersion) as error:
        raise OSError(f"cannot read the expiry date of {path}: {error}") from error


def _end(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def format_time(seconds: float) -> str:
    """
    >>> format_time(86_400)
    '1970-01-02 00:00 UTC'
    """
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC"


class CertificateExpiry(Feature):
    """Follows a member's certificates. Each source returns expiry times by flag name."""

    def __init__(self, sources: Sequence[Callable[[], Mapping[str, float]]]) -> None:
        self._sources = sources
        self._days_left: dict[str, float] = {}

    def by_flag(self) -> dict[str, float]:
        """Return the expiry times of the certificates that the next handshakes will use."""
        found: dict[str, float] = {}
        for source in self._sources:
            for flag, end in source().items():
                found[flag] = min(end, found.get(flag, end))
        return found

    async def run(self) -> None:
        while self._sources:
            self.check(time.time())
            await asyncio.sleep(CHECK_SECONDS)

    def metrics(self) -> Iterator[Metric]:
        from prometheus_client.core import GaugeMetricFamily  # Clients import this module too.

        expiry = GaugeMetricFamily(
            "esker_certificate_expiry_timestamp_seconds",
            "When a certificate in use expires, in Unix time, by the flag that names its file.",
            labels=["flag"],
        )
        for flag, end in self.by_flag().items():
            expiry.add_metric([flag], end)
        yield expiry

    def check(self, now: float) -> None:
        """Log each certificate that expires soon once a day, and again when it does expire."""
        for flag, end in self.by_flag().items():
            days = (end - now) // DAY_SECONDS
            if end - now < WARNING_SECONDS and days != self._days_left.get(flag):
                log.log(
                    logging.WARNING if end > now else logging.ERROR,
                    "a certificate %s; replace the file, no restart is needed",
                    "expires soon" if end > now else "has expired",
                    extra={"flag": f"--{flag}", "until": format_time(end)},
                )
            self._days_left[flag] = days
