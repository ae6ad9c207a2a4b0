"""Maps IANA cipher suite names, which --cipher-suites uses as in etcd, to OpenSSL's names.

Only suites up to TLS 1.2 are configurable. The three TLS 1.3 suites are all secure.
"""

from __future__ import annotations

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


OPENSSL_NAMES = {
    f"TLS_{exchange}_WITH_{cipher}": prefix + name
    for exchange, prefix in _EXCHANGES.items()
    for cipher, name in (_CIPHERS | (_WITH_CURVES if prefix else {})).items()
}
"""OpenSSL names by IANA name."""

TLS13_NAMES = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
"""The TLS 1.3 suites. They are always enabled, but --cipher-suites may list them."""
