"""Turns the arguments of `esker.serve` into a member's flags. Raises ValueError."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

from esker.node.config import values
from esker.node.config.settings import STANDARD_OUTPUT
from esker.protocol.unix_sockets import NO_PEER_URL, url_in

_OWN_FLAGS = ("config-file", "log-format", "log-outputs")
_WILDCARDS = ("0.0.0.0", "::")
_LISTENERS = ("listen-peer-urls", "listen-client-urls", "listen-client-http-urls")


def member_flags(
    directory: Path, name: str, peers: Mapping[str, str], given: Mapping[str, str]
) -> dict[str, str]:
    """The member always listens on its directory's socket, after any other client URLs."""
    if own := [flag for flag in _OWN_FLAGS if flag in given]:
        raise ValueError(f"an embedded member does not take --{own[0]}")
    if given.get("audit-log") in STANDARD_OUTPUT:
        raise ValueError("an embedded member has no standard output. Give audit_log a file")
    flags = {"name": name} | _peer_flags(name, peers, given)
    listen, private = values.words(given.get("listen-client-urls", "")), url_in(directory)
    host = urlsplit(flags["initial-advertise-peer-urls"]).hostname or "localhost"
    # On another replica's machine, the socket's path would lead to that replica.
    advertised = [at_host(url, host) for url in listen] or ([] if peers else [private])
    flags["advertise-client-urls"] = ",".join(advertised)
    if "auto-compaction-retention" not in given:
        flags["auto-compaction-mode"] = "live"
    return {**flags, **given, "listen-client-urls": ",".join(dict.fromkeys((*listen, private)))}


def check_closed(flags: Mapping[str, str]) -> None:
    """Call this for a member without a secret."""
    for url in (url for flag in _LISTENERS for url in values.words(flags.get(flag, ""))):
        if not (values.uses_tls(url) or values.unix_path(url) or values.is_loopback(url)):
            raise ValueError(
                f"anyone who reaches {url} could read and write all data. Pass the same long"
                " `secret` on every replica, or set up TLS. If a firewall protects the port, pass"
                " insecure=True"
            )


def _peer_flags(name: str, peers: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    if not peers:
        listen = given.get("listen-peer-urls") or NO_PEER_URL
        return {"listen-peer-urls": listen, "initial-advertise-peer-urls": listen}
    if not isinstance(peers, Mapping):
        raise ValueError('`peers` must map names to addresses, as in {"a": "10.0.0.1:2380"}')
    if name not in peers:
        raise ValueError(f"name={name!r} is not one of the peers: {', '.join(peers)}")
    has_tls = "peer-cert-file" in given or values.BOOLEANS.get(given.get("peer-auto-tls", ""))
    scheme = "https" if has_tls else "http"
    urls = {each: url if "://" in url else f"{scheme}://{url}" for each, url in peers.items()}
    cluster = ",".join(f"{each}={url}" for each, url in sorted(urls.items()))
    values.cluster(cluster)
    own = urlsplit(urls[name])
    listen = urls[name] if values.binds(urls[name]) else f"{own.scheme}://0.0.0.0:{own.port}"
    return {
        "listen-peer-urls": listen,
        "initial-advertise-peer-urls": urls[name],
        "initial-cluster": cluster,
    }


def at_host(url: str, host: str) -> str:
    """Replace a wildcard address, at which nobody can be reached, with `host`."""
    parts = urlsplit(url)
    if parts.hostname not in _WILDCARDS:
        return url
    return f"{parts.scheme}://{f'[{host}]' if ':' in host else host}:{parts.port}"
