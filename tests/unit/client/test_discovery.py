"""DNS SRV discovery, against a small DNS server."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rrset
import pytest
from dns.resolver import Resolver

from esker.client.discovery import LookupFailed, discover

RECORDS = {
    "_etcd-client-ssl._tcp.example.com.": ["2 0 2379 n2.lan.", "1 0 2379 n1.example.com."],
    "_etcd-client._tcp.example.com.": ["1 0 4001 n3."],
    "_etcd-client-blue._tcp.example.com.": ["1 0 2379 blue."],
}
URLS = ["https://n1.example.com:2379", "https://n2.lan:2379", "http://n3:4001"]


def respond(query: dns.message.Message) -> dns.message.Message:
    response, name = dns.message.make_response(query), query.question[0].name
    if records := RECORDS.get(name.to_text()):
        response.answer.append(dns.rrset.from_text_list(name, 5, "IN", "SRV", records))
    else:
        response.set_rcode(dns.rcode.SERVFAIL if "broken" in str(name) else dns.rcode.NXDOMAIN)
    return response


def serve_dns(udp: socket.socket, tcp: socket.socket, truncate: bool) -> None:
    """Serve until an empty datagram arrives. With `truncate`, records are sent only over TCP."""
    while (packet := udp.recvfrom(1024))[0]:
        query = dns.message.from_wire(packet[0])
        response = dns.message.make_response(query) if truncate else respond(query)
        if truncate:
            response.flags |= dns.flags.TC
        udp.sendto(response.to_wire(), packet[1])
        if truncate:
            with closing(tcp.accept()[0]) as connection:
                dns.query.send_tcp(connection, respond(dns.query.receive_tcp(connection)[0]))


@pytest.fixture(params=[False, True], ids=["udp", "truncated"])
def resolver(request: pytest.FixtureRequest) -> Iterator[Resolver]:
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
        ThreadPoolExecutor() as pool,
    ):
        tcp.settimeout(30)
        udp.bind(tcp.getsockname())
        server = pool.submit(serve_dns, udp, tcp, request.param)
        resolver = Resolver(configure=False)
        resolver.port = tcp.getsockname()[1]
        resolver.nameservers = ["127.0.0.1"]
        resolver.timeout = resolver.lifetime = 30
        yield resolver
        udp.sendto(b"", udp.getsockname())
        server.result()


def test_members_with_tls_come_first(resolver: Resolver) -> None:
    assert discover("example.com", "", resolver) == URLS


def test_a_suffix_selects_another_cluster(resolver: Resolver) -> None:
    assert discover("example.com", "blue", resolver) == ["http://blue:2379"]


@pytest.mark.parametrize(("domain", "error"), [("broken.org", "SERVFAIL"), ("a..b", "empty")])
def test_a_failed_lookup_is_reported(resolver: Resolver, domain: str, error: str) -> None:
    with pytest.raises(LookupFailed, match=error):
        discover(domain, "", resolver)
