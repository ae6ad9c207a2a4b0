"""A peer's certificate must be for the address that it connects from. No test asks the real DNS."""

from __future__ import annotations

import asyncio
import socket
import threading
from ipaddress import ip_address
from types import SimpleNamespace

import dns.resolver
import dns.rrset
import pytest

from esker.node.net import peer_address
from esker.node.net.peer_address import AddressCheck

ADDRESSES = {"n1.example": ["10.0.0.9", "10.0.0.1"], "six.example": ["fd00::1"]}
NAMES = {"10.0.0.2": ["other.example", "n2.pods.example."]}


def addresses_of(name: str) -> list[str]:
    if name not in ADDRESSES:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return ADDRESSES[name]


def names_of(address: str) -> list[str]:
    if address not in NAMES:
        raise socket.herror(1, "Unknown host")
    return NAMES[address]


def certificate(*names: str) -> dict[str, object]:
    def kind(name: str) -> str:
        try:
            ip_address(name)
        except ValueError:
            return "URI" if "://" in name else "DNS"
        return "IP Address"

    return {"subjectAltName": [(kind(name), name) for name in names]}


@pytest.mark.parametrize(
    ("names", "host", "is_accepted"),
    [
        ("", "10.0.0.1", True),
        ("spiffe://example/n1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("FD00:0:0:0:0:0:0:1", "fd00::1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("10.0.0.7 gone.example n1.example", "10.0.0.1", True),
        ("six.example", "fd00::1", True),
        ("n1.example", "10.0.0.2", False),
        ("gone.example", "10.0.0.1", False),
        ("n2.pods.example", "10.0.0.2", True),
        ("*.pods.example", "10.0.0.2", True),
        ("*.example", "10.0.0.1", False),
        ("*.ods.example", "10.0.0.2", False),
    ],
)
async def test_the_rules_of_etcd(names: str, host: str, is_accepted: bool) -> None:
    why = await AddressCheck(addresses_of, names_of).mismatch(certificate(*names.split()), host)
    assert (not why) == is_accepted
    assert is_accepted or "--peer-skip-client-san-verification" in why


async def test_a_lookup_that_hangs_delays_no_match_and_is_not_repeated() -> None:
    released, asked = threading.Event(), []

    def hang(address: str) -> list[str]:
        asked.append(address)
        released.wait(60)
        return []

    check = AddressCheck(addresses_of, hang)
    try:
        for _ in range(20):
            async with asyncio.timeout(20):
                assert not await check.mismatch(certificate("n1.example"), "10.0.0.1")
    finally:
        released.set()
    assert len(asked) <= 1


@pytest.mark.parametrize("source", ["hosts", "DNS"])
async def test_every_name_of_an_address_counts(source: str, tmp_path, monkeypatch) -> None:
    names = ["a.one.example.", "b.two.example.", "c.three.example."]
    lines = ["# comment", "", "nonsense here", "10.0.0.3 d.four.example"]
    lines += [f"10.0.0.2 {name} # e.four.example" for name in names if source == "hosts"]
    (tmp_path / "hosts").write_text("\n".join(lines))
    records = dns.rrset.from_text("2.0.0.10.in-addr.arpa.", 60, "IN", "PTR", *names)
    resolver = SimpleNamespace(resolve_address=lambda _: records if source == "DNS" else [])
    monkeypatch.setattr(peer_address, "HOSTS_FILE", tmp_path / "hosts")
    monkeypatch.setattr(dns.resolver, "Resolver", lambda: resolver)
    check = AddressCheck(addresses_of)
    for domain in ("one", "two", "three"):
        assert not await check.mismatch(certificate(f"*.{domain}.example"), "10.0.0.2")
    assert await check.mismatch(certificate("*.four.example"), "10.0.0.2")
