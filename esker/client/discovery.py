"""Finds a cluster's endpoints in DNS SRV records, for `--discovery-srv`.

The records for `example.com` are:

    _etcd-client-ssl._tcp.example.com     members with TLS
    _etcd-client._tcp.example.com         members without TLS
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from esker.client.errors import Error

if TYPE_CHECKING:
    from dns.resolver import Resolver


class LookupFailed(Error):
    """The DNS query failed. A name without SRV records is not a failure."""


def discover(domain: str, suffix: str, resolver: Resolver | None = None) -> list[str]:
    """Return the client URLs of `domain`, those with TLS first.

    `suffix` distinguishes clusters that share a domain. The default resolver is the system's.
    """
    suffix = f"-{suffix}" if suffix else ""
    return [
        f"{scheme}://{address}"
        for service, scheme in (("etcd-client-ssl", "https"), ("etcd-client", "http"))
        for address in _lookup(f"_{service}{suffix}._tcp.{domain}", resolver)
    ]


def _lookup(name: str, resolver: Resolver | None) -> list[str]:
    """Return `host:port` for each SRV record of `name`, in order of priority."""
    # Imported here, because it takes longer to load than the rest of the client.
    try:
        import dns.exception
        import dns.resolver
    except ImportError as error:
        raise ImportError("DNS discovery needs `pip install 'esker-client[dns]'`") from error

    try:
        records = (resolver or dns.resolver.get_default_resolver()).resolve(name, "SRV")
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        return []
    except dns.exception.DNSException as error:
        raise LookupFailed(f"error querying DNS SRV records of {name}: {error}") from error
    ordered = sorted(records, key=lambda srv: (srv.priority, -srv.weight, srv.target, srv.port))
    return [f"{srv.target.to_text(omit_final_dot=True)}:{srv.port}" for srv in ordered]
