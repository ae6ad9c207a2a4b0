"""Parsers for flag values. `settings` assigns one to each flag.

Each takes a string and returns the value, or raises ValueError with a message for the operator.
"""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Callable, Collection
from urllib.parse import urlsplit

from esker.node.runtime.logs import Rotation
from esker.protocol import unix_sockets
from esker.raft.net.sockets import check_brackets

BOOLEANS = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False),
}

_IPV4_IN_BRACKETS = re.compile(r"//\[([0-9.]+)\]")


def name(value: str) -> str:
    """A string that is sent to peers, so it must be valid UTF-8 (unlike a path)."""
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{value!r} is not UTF-8") from None
    return value


def boolean(value: str) -> bool:
    if value not in BOOLEANS:
        raise ValueError(f"{value!r} is neither true nor false")
    return BOOLEANS[value]


def integer(low: int, high: int = 2**63 - 1) -> Callable[[str], int]:
    """Return a parser for integers in [low, high]."""

    def read(value: str) -> int:
        if not re.fullmatch(r"[+-]?\d{1,100}", value, re.ASCII):
            raise ValueError(f"{value!r} is not an integer")
        if not low <= int(value) <= high:
            open_end = f"at least {low}" if int(value) < low else f"at most {high}"
            bounds = open_end if high == 2**63 - 1 else f"between {low} and {high}"
            raise ValueError(f"{value} is out of range: it must be {bounds}")
        return int(value)

    return read


class Adjusted(ValueError):
    """etcd accepts the value, so it gets only a warning, and `value` is used in its place."""

    def __init__(self, message: str, value: int) -> None:
        super().__init__(f"{message}; using {value}")
        self.value = value


def capped(high: int, default: int) -> Callable[[str], int]:
    """Return a parser for one of etcd's unsigned integers, of which 0 means the default."""

    def read(value: str) -> int:
        number = integer(0, 2**64 - 1)(value)
        if number > high:
            raise Adjusted(f"{value} is more than esker supports", high)
        return number or default

    return read


def choice(*words: str) -> Callable[[str], str]:
    def read(value: str) -> str:
        if value not in words:
            raise ValueError(f"{value!r} is not one of {', '.join(words)}")
        return value

    return read


_DURATION_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h)", re.ASCII)
DURATION_MAX_MS = (2**63 - 1) // 1_000_000
"""The longest duration that Go can represent, 292 years."""
_UNIT_MS = {"ns": 1e-6, "us": 1e-3, "µs": 1e-3, "ms": 1.0, "s": 1e3, "m": 60e3, "h": 3600e3}


def duration_ms(value: str) -> int:
    """Parse a Go duration and round it to whole milliseconds."""
    return round(exact_duration_ms(value))


def exact_duration_ms(value: str) -> float:
    """Parse an unsigned Go duration (`100ms`, `1h30m`) into milliseconds. 0 needs no unit."""
    if value == "0":
        return 0
    position, total = 0, 0.0
    while part := _DURATION_PART.match(value, position):
        total += float(part[1]) * _UNIT_MS[part[2]]
        position = part.end()
    if not value or position != len(value):
        raise ValueError(f"{value!r} is not a duration such as 100ms, 10m or 1h30m")
    if total > DURATION_MAX_MS:
        raise ValueError(f"{value!r} is longer than 292 years")
    return total


def words(value: str) -> tuple[str, ...]:
    """A comma-separated list."""
    return tuple(word.strip() for word in value.split(",") if word.strip())


def urls(value: str) -> tuple[str, ...]:
    """Parse comma-separated scheme://host:port URLs, and sort them as etcd does."""
    return tuple(sorted(_url(word) for word in words(value)))


def client_urls(value: str) -> tuple[str, ...]:
    """Like `urls`, but also accepts Unix sockets such as unix:///run/esker.sock."""
    return tuple(sorted(word if unix_path(word) else _url(word) for word in words(value)))


def unix_path(url: str) -> str:
    """Return a URL's Unix socket path, or "" for other URLs. As in etcd, unix://name:1 is the file
    `name:1` in the working directory.
    """
    return unix_sockets.path_of(url)


def is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def uses_tls(url: str) -> bool:
    return url.startswith(("https:", "unixs:"))


def _url(word: str) -> str:
    # Some Helm charts bracket every address, even IPv4, and Go accepts that.
    word = _IPV4_IN_BRACKETS.sub(r"//\1", word)
    try:
        parts = urlsplit(word)
        check_brackets(parts.netloc)
        host, port = parts.hostname, parts.port
        (host or "").encode("idna")
    except ValueError as error:
        raise ValueError(f"{word!r} is not a URL: {error}") from error
    if parts.scheme not in ("http", "https"):
        raise ValueError(f"URL {word!r} must begin with http:// or https://")
    if not host or port is None or parts.username is not None:
        raise ValueError(f"URL {word!r} does not have the form scheme://host:port")
    if parts.path or parts.query or parts.fragment:
        raise ValueError(f"URL {word!r} must not contain a path")
    return word


def binds(url: str) -> bool:
    """Whether a member can listen on a URL: an IP address, localhost or a Unix socket."""
    if unix_path(url):
        return True
    host = urlsplit(url).hostname or ""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return True


def cluster(value: str) -> dict[str, tuple[str, ...]]:
    """Parse `n1=url,n2=url,n2=url` into each member's sorted peer URLs."""
    members: dict[str, list[str]] = {}
    for word in words(value):
        name, equals, url = word.partition("=")
        if not equals or not name:
            raise ValueError(f"{word!r} does not have the form name=url")
        members.setdefault(name.strip(), []).append(_url(url.strip()))
    return {name: tuple(sorted(found)) for name, found in members.items()}


def duplicates(items: Collection[str]) -> list[str]:
    return sorted({item for item in items if list(items).count(item) > 1})


def read_rotation(text: str) -> Rotation:
    try:
        found = json.loads(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not valid JSON: {error}") from error
    defaults = Rotation()._asdict()
    for name, value in found.items() if isinstance(found, dict) else [("", found)]:
        if name not in defaults or type(value) is not type(defaults[name]) or value < 0:
            raise ValueError(f"invalid setting {name or value!r}; expected {', '.join(defaults)}")
    return Rotation(**found)
