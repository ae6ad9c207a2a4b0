"""Whether the members would reach and accept each other once they all run esker."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import NamedTuple

from esker.node.config.settings import NodeConfig
from esker.node.files.etcd_files.directory import EtcdDirectory
from esker.node.identity.advice import advise
from esker.node.identity.decide import ELECTION_SECONDS, Row, decide
from esker.node.identity.description import Waiting
from esker.node.identity.directory import etcd_files
from esker.node.identity.facts import Flags, Heard, Report
from esker.node.net.peer_address import AddressCheck
from esker.node.net.peer_sockets import peer_sockets
from esker.node.net.tls import Certificate, client_listener, peer_dialer, peer_listener
from esker.node.runtime.logs import reason
from esker.raft.net.sockets import PeerUrl, Sockets
from esker.raft.wal.disk import OsDisk

PROBE_SECONDS = 5.0


class _Probe(NamedTuple):
    """Why no member of this cluster responds, or "". With TLS, also this side's IP address."""

    failure: str
    tls_source: str


def check_certificates(config: NodeConfig, peer_urls: list[str]) -> dict[str, float]:
    """Load the files, and have the member connect to itself in memory, as a peer would.

    Return when each certificate expires, by flag. Raises OSError.
    """
    for url in map(PeerUrl.parse, peer_urls):
        if url.tls:
            _shake_hands(config, url.host)
    roles = filter(None, (client_listener(config), peer_listener(config), peer_dialer(config)))
    return {flag: end for role in roles for flag, end in role.expiry().items()}


def _shake_hands(config: NodeConfig, host: str) -> Certificate:
    """Return the certificate that a peer would get from this member, if any. Raises OSError."""
    listener, dialer = peer_listener(config), peer_dialer(config)
    if not (listener and dialer):
        return {}
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialer.context().wrap_bio(back, there, server_hostname=host)
    context = listener.context()
    context.sslobject_class = ssl.SSLObject  # There is no socket to send an alert to.
    server = ssl.SSLContext.wrap_bio(context, there, back, server_side=True)
    try:
        for side in (client, server) * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        why = dialer.name_mismatch(client.getpeercert() or {})
        why = why or listener.name_mismatch(server.getpeercert() or {})
    except ssl.SSLError as error:
        why = getattr(error, "verify_message", "") or str(error)
    if why:
        raise OSError(f"the other members would reject this one's peer certificate: {why}")
    return server.getpeercert() or {}


def obstacles(config: NodeConfig, found: EtcdDirectory) -> Iterator[str]:
    """Yield what would keep this member from switching, if every peer that responds ran esker."""
    if config.force_new_cluster:
        effect = "drop the other members" if len(found.members) > 1 else "bump the revision"
        yield f"--force-new-cluster is set, so esker would {effect}. Remove that flag"
    own_urls = [url for each in found.members if found.member == each.ID for url in each.peerURLs]
    probes = asyncio.run(_probe_all(config, found))
    failures = {url: probe.failure for url, probe in probes.items()}
    others = (probe for url, probe in probes.items() if url not in own_urls)
    yield from _rejections(config, own_urls, {probe.tls_source for probe in others} - {""})
    reports = [
        Report(Waiting(cluster=found.cluster, member=each.ID, etcd=found.progress), url)
        for each in found.members
        for url in each.peerURLs
        if found.member != each.ID and not failures[url]
    ]
    heard = Heard(reports, ELECTION_SECONDS, was_reached=not all(map(failures.get, own_urls)))
    facts = Flags.of(config), etcd_files(found), heard
    decision = decide(*facts)
    if decision.row is Row.MISSING_PEERS:
        for name, urls in decision.peers.items():
            why = "; ".join(f"{url}: {failures[url]}" for url in sorted(urls))
            yield (
                f"{name} cannot be reached at its peer URL ({why}), and the switch would wait for"
                " it. Start it, correct that URL with `etcdctl member update`, or remove it"
            )
    elif decision.row not in (Row.NEW, Row.OTHER_FOUNDER):
        advice = advise(config, OsDisk(), facts, decision, failures)
        yield f"esker would be {advice.reason}. {advice.text}"


def _rejections(config: NodeConfig, own_urls: list[str], sources: set[str]) -> Iterator[str]:
    """Check the addresses that this member connects from, as peers with its flags and DNS would."""
    hosts = [url.host for url in map(PeerUrl.parse, own_urls) if url.tls]
    if config.peer_skip_client_san_verification or not hosts:
        return
    certificate = _shake_hands(config, hosts[0])
    for source in sorted(sources):
        if why := asyncio.run(AddressCheck().mismatch(certificate, source)):
            yield f"the other members would reject its connections from {source}, because {why}"


async def _probe_all(config: NodeConfig, found: EtcdDirectory) -> dict[str, _Probe]:
    sockets, urls = peer_sockets(config), [url for each in found.members for url in each.peerURLs]
    probes = await asyncio.gather(*(_probe(sockets, url, found.cluster) for url in urls))
    return dict(zip(urls, probes, strict=True))


async def _probe(sockets: Sockets, url: str, cluster: int) -> _Probe:
    """Dial as esker would."""
    reader, address, source = asyncio.StreamReader(), PeerUrl.parse(url), ""
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            transport = await sockets.connect(address, lambda: asyncio.StreamReaderProtocol(reader))
            with closing(transport):
                source = transport.get_extra_info("sockname")[0] if address.tls else ""
                transport.write(b"GET /members HTTP/1.0\r\n\r\n")
                head = await reader.readuntil(b"\r\n\r\n")
    except TimeoutError:
        return _Probe("no response", source)
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        return _Probe("it does not respond as etcd's peer port does", source)
    except OSError as error:
        return _Probe(reason(error), source)
    is_same = b"\r\nx-etcd-cluster-id: %x\r\n" % cluster in head.lower()
    return _Probe("" if is_same else "that is not a member of this cluster", source)
