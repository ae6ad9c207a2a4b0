"""The names of cipher suites. The flags use the names of the TLS standards, as in etcd, but OpenSSL
has other names for the same suites. This module translates them.

Only the suites of TLS 1.2 and earlier can be chosen. TLS 1.3 has three suites of its own, which are
all safe.
"""

from __future__ import annotations

from collections.abc import Iterator

_EXCHANGES = {"RSA": "", "ECDHE_RSA": "ECDHE-RSA-", "ECDHE_ECDSA": "ECDHE-ECDSA-"}
_CIPHERS = {
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_256_CBC_SHA": "AES256-SHA",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
}
_WITH_CURVES = {
    "CHACHA20_POLY1305": "CHACHA20-POLY1305",
    "CHACHA20_POLY1305_SHA256": "CHACHA20-POLY1305",
}


def _names() -> Iterator[tuple[str, str]]:
    for exchange, prefix in _EXCHANGES.items():
        for cipher, name in (_CIPHERS | (_WITH_CURVES if prefix else {})).items():
            yield f"TLS_{exchange}_WITH_{cipher}", prefix + name


OPENSSL_NAMES = dict(_names())
"""The OpenSSL name of each suite, by its standard name."""

TLS13_NAMES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
"""The suites of TLS 1.3. They are always available. A list of suites may name them, too."""
