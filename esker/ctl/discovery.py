"""Finds the endpoints of a cluster in the DNS, for `--discovery-srv`.

The DNS names the members in SRV records. A record holds the port and the name of a host. The
records for `example.com` stand under two names:

    _etcd-client-ssl._tcp.example.com     members that use TLS
    _etcd-client._tcp.example.com         members without TLS

Python's standard library cannot ask for SRV records, so this module sends the question itself.
"""

from __future__ import annotations

import re
import secrets
import socket
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

Address = tuple[str, int]

RESOLV_CONF = "/etc/resolv.conf"
ANSWER_SECONDS = 2.0
_HEADER = struct.Struct(">6H")
_ROW = struct.Struct(">2HIH")
_SRV_ROW = struct.Struct(">3H")
_QUESTION, _TRUNCATED, _SRV, _INTERNET = 0x0100, 0x0200, 33, 1
_NO_SUCH_NAME = 3


class LookupFailed(Exception):
    """Raised when no DNS server has answered, or when its answer is not complete."""


class Service(NamedTuple):
    priority: int
    weight: int
    port: int
    host: str


def discovered(domain: str, suffix: str, servers: Sequence[Address]) -> list[str]:
    """Return the URLs of the members of `domain`. `suffix` tells several clusters of one domain
    apart, and is usually empty. `servers` are the DNS servers, which are asked in turn.
    """
    ending = f"-{suffix}" if suffix else ""
    found = []
    for service, scheme in (("etcd-client-ssl", "https"), ("etcd-client", "http")):
        services = _ask(f"_{service}{ending}._tcp.{domain}", servers)
        found += [f"{scheme}://{one.host}:{one.port}" for one in sorted(services)]
    return found


def system_servers() -> list[Address]:
    """Return the DNS servers of this machine."""
    with open(RESOLV_CONF, encoding="utf-8", errors="replace") as file:
        return [
            (host, 53) for host in re.findall(r"^nameserver\s+(\S+)", file.read(), re.MULTILINE)
        ]


def _ask(name: str, servers: Sequence[Address]) -> list[Service]:
    reason = "no DNS server is configured"
    for server in servers:
        try:
            return list(_services(_exchange(question(name), server)))
        except OSError as error:
            reason = f"{server[0]}: {error.strerror or 'no answer in time'}"
        except (struct.error, IndexError, UnicodeError):
            reason = f"{server[0]}: the answer is not valid"
    raise LookupFailed(f"error querying DNS SRV records of {name} ({reason})")


def question(name: str) -> bytes:
    """Return the message that asks for the SRV records of a name."""
    labels = b"".join(bytes([len(label)]) + label for label in name.strip(".").encode().split(b"."))
    header = _HEADER.pack(secrets.randbits(16), _QUESTION, 1, 0, 0, 0)
    return header + labels + struct.pack(">x2H", _SRV, _INTERNET)


def _exchange(message: bytes, server: Address) -> bytes:
    """Send a question, and return the answer. An answer to another question is ignored."""
    family = socket.AF_INET6 if ":" in server[0] else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.settimeout(ANSWER_SECONDS)
        sock.connect(server)
        sock.send(message)
        while True:
            answer = sock.recv(65_535)
            if answer[:2] == message[:2]:
                return answer


def _services(answer: bytes) -> Iterator[Service]:
    """Yield the SRV records of an answer."""
    _, flags, questions, rows, _, _ = _HEADER.unpack_from(answer)
    if flags & _TRUNCATED or flags & 15 not in (0, _NO_SUCH_NAME):
        raise LookupFailed("the DNS server did not send all SRV records; use --endpoints")
    at = _HEADER.size
    for _ in range(questions):
        at = _name(answer, at)[1] + 4
    for _ in range(rows):
        at = _name(answer, at)[1]
        kind, _, _, size = _ROW.unpack_from(answer, at)
        at += _ROW.size
        if kind == _SRV:
            priority, weight, port = _SRV_ROW.unpack_from(answer, at)
            yield Service(priority, weight, port, _name(answer, at + _SRV_ROW.size)[0])
        at += size


def _name(answer: bytes, at: int) -> tuple[str, int]:
    """Return the name that begins at `at`, and the position after it. The end of a name may be a
    pointer to an earlier name in the same message.
    """
    labels: list[str] = []
    while size := answer[at]:
        if size >= 0xC0:
            earlier = (size & 0x3F) << 8 | answer[at + 1]
            if earlier >= at:
                raise IndexError("a pointer must lead to an earlier name")
            return ".".join([*labels, _name(answer, earlier)[0]]), at + 2
        labels.append(answer[at + 1 : at + 1 + size].decode("ascii"))
        at += 1 + size
    return ".".join(labels), at + 1
