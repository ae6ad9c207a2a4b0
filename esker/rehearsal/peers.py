"""Whether the members would reach and accept each other once they all run esker."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress

from esker.node.config.settings import NodeConfig
from esker.node.files.etcd_files.directory import EtcdDirectory
from esker.node.identity.advice import advise
from esker.node.identity.decide import ELECTION_SECONDS, Row, decide
from esker.node.identity.description import Waiting
from esker.node.identity.directory import etcd_files
from esker.node.identity.facts import Flags, Heard, Report
from esker.node.net.peer_sockets import peer_sockets
from esker.node.net.tls import client_listener, peer_dialer, peer_listener
from esker.node.runtime.logs import reason
from esker.raft.net.sockets import PeerUrl, Sockets
from esker.raft.wal.disk import OsDisk

PROBE_SECONDS = 5.0


def check_certificates(config: NodeConfig, peer_urls: list[str]) -> dict[str, float]:
    """Load the files, and have the member connect to itself in memory, as a peer would.

    Return when each certificate expires, by flag. Raises OSError.
    """
    clients, listener, dialer = client_listener(config), peer_listener(config), peer_dialer(config)
    for url in map(PeerUrl.parse, peer_urls):
        if url.tls and listener and dialer:
            there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
            client = dialer.context().wrap_bio(back, there, server_hostname=url.host)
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
    roles = filter(None, (clients, listener, dialer))
    return {flag: end for role in roles for flag, end in role.expiry().items()}


def obstacles(config: NodeConfig, found: EtcdDirectory) -> Iterator[str]:
    """Yield what would keep this member from switching, if every peer that responds ran esker."""
    if config.force_new_cluster:
        effect = "drop the other members" if len(found.members) > 1 else "bump the revision"
        yield f"--force-new-cluster is set, so esker would {effect}. Remove that flag"
    failures = asyncio.run(_probe_all(config, found))
    reports = [
        Report(Waiting(cluster=found.cluster, member=each.ID, etcd=found.progress), url)
        for each in found.members
        for url in each.peerURLs
        if found.member != each.ID and not failures[url]
    ]
    own_urls = [url for each in found.members if found.member == each.ID for url in each.peerURLs]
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


async def _probe_all(config: NodeConfig, found: EtcdDirectory) -> dict[str, str]:
    sockets, urls = peer_sockets(config), [url for each in found.members for url in each.peerURLs]
    failures = await asyncio.gather(*(_probe(sockets, url, found.cluster) for url in urls))
    return dict(zip(urls, failures, strict=True))


async def _probe(sockets: Sockets, url: str, cluster: int) -> str:
    """Dial as esker would. Return why no member of this cluster responds there, or ""."""
    reader = asyncio.StreamReader()
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            address = PeerUrl.parse(url)
            transport = await sockets.connect(address, lambda: asyncio.StreamReaderProtocol(reader))
            with closing(transport):
                transport.write(b"GET /members HTTP/1.0\r\n\r\n")
                head = await reader.readuntil(b"\r\n\r\n")
    except TimeoutError:
        return "no response"
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        return "it does not respond as etcd's peer port does"
    except OSError as error:
        return reason(error)
    is_same = b"\r\nx-etcd-cluster-id: %x\r\n" % cluster in head.lower()
    return "" if is_same else "that is not a member of this cluster"
