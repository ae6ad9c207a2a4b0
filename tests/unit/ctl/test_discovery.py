"""The search for endpoints in the DNS, with a small DNS server."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from esker.ctl import discovery
from esker.ctl.discovery import Address, LookupFailed, discovered

TLS_NAME = b"\x10_etcd-client-ssl\x04_tcp\x07example\x03com\x00"
PLAIN_NAME = b"\x0c_etcd-client\x04_tcp\x07example\x03com\x00"
TO_QUESTION = b"\xc0\x0c"
"""A pointer to the name in the question, which begins at byte 12."""


def srv_row(priority: int, port: int, host: bytes) -> bytes:
    content = priority.to_bytes(2, "big") + b"\0\0" + port.to_bytes(2, "big") + host
    return TO_QUESTION + b"\0\x21\0\x01\0\0\0\x05" + len(content).to_bytes(2, "big") + content


ROWS = {
    # The host of the second row ends with a pointer to `example.com` in the question.
    TLS_NAME: [srv_row(2, 2379, b"\x02n2\x03lan\0"), srv_row(1, 2379, b"\x02n1\xc0\x22")],
    PLAIN_NAME: [srv_row(1, 4001, b"\x02n3\0")],
}


def complete(message: bytes) -> bytes:
    rows = ROWS.get(message[12:-4], [])
    code = b"\x81\x80" if rows else b"\x81\x83"
    return (
        message[:2]
        + code
        + b"\0\1"
        + bytes([0, len(rows)])
        + b"\0" * 4
        + message[12:]
        + b"".join(rows)
    )


Serve = Callable[[Callable[[bytes], bytes]], Address]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Starts a DNS server that answers each message with the result of a function."""
    sockets: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def start(answer: Callable[[bytes], bytes]) -> Address:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind(("127.0.0.1", 0))

        def run() -> None:
            while True:
                message, sender = sock.recvfrom(1024)
                if not message:
                    return
                sock.sendto(answer(message), sender)

        threads.append(threading.Thread(target=run))
        threads[-1].start()
        sockets.append(sock)
        return sock.getsockname()

    yield start
    for sock, thread in zip(sockets, threads, strict=True):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as end:
            end.sendto(b"", sock.getsockname())
        thread.join()
        sock.close()


def test_members_with_tls_come_first(serve: Serve) -> None:
    assert discovered("example.com", "", [serve(complete)]) == [
        "https://n1.example.com:2379",
        "https://n2.lan:2379",
        "http://n3:4001",
    ]


def test_a_domain_without_members(serve: Serve) -> None:
    assert discovered("example.org", "blue", [serve(complete)]) == []


def test_the_next_server_is_asked(serve: Serve) -> None:
    broken = serve(lambda message: message[:5])
    assert len(discovered("example.com", "", [broken, serve(complete)])) == 3
    with pytest.raises(LookupFailed, match="the answer is not valid"):
        discovered("example.com", "", [broken])


def test_a_truncated_answer_is_refused(serve: Serve) -> None:
    server = serve(lambda message: message[:2] + b"\x83\x80" + message[4:])
    with pytest.raises(LookupFailed, match="did not send all"):
        discovered("example.com", "", [server])


def test_a_pointer_to_itself_is_refused(serve: Serve) -> None:
    row = b"\xc0\x1e" + srv_row(1, 1, b"\0")[2:]
    server = serve(lambda message: complete(message)[: -len(ROWS[PLAIN_NAME][0])] + row)
    with pytest.raises(LookupFailed):
        discovered("example.com", "", [server])


def test_the_servers_of_this_machine(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "resolv.conf"
    path.write_text("search lan\nnameserver 10.0.0.1\n# nameserver 10.0.0.2\nnameserver ::1\n")
    monkeypatch.setattr(discovery, "RESOLV_CONF", str(path))
    assert discovery.system_servers() == [("10.0.0.1", 53), ("::1", 53)]
