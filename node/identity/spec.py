"""The cluster spec: the members that a cluster should have (`node.membership.scaling`).

With `--cluster-spec`, every member polls the same YAML file or ConfigMap, which has one key:

    members: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import NamedTuple, Protocol
from urllib.parse import urlsplit

from esker.node.config import values
from esker.node.config.settings import NodeConfig
from esker.node.net.kubernetes import CONFIG_MAP, ApiServer
from esker.protocol.messages import Member
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.spec")

POLL_SECONDS = 2.0
_CONFIRM_SECONDS = 0.5


class ReadSpec(Protocol):
    def __call__(self, config: NodeConfig, /) -> tuple[object, Mapping[str, str]]:
        """Return the document, and the members' IP addresses by host name if they are known.

        Blocks. Raises OSError and ValueError.
        """


def read_spec(config: NodeConfig) -> tuple[object, Mapping[str, str]]:
    if config.cluster_spec.startswith(CONFIG_MAP):
        domain = (urlsplit(config.own_peer_urls[0]).hostname or "").partition(".")[2]
        with ApiServer() as api:
            data = api.config_map(config.cluster_spec.removeprefix(CONFIG_MAP))
            return data, api.pod_addresses(domain)
    import yaml

    try:
        with open(config.cluster_spec, "rb") as file:
            return yaml.load(file, Loader=yaml.BaseLoader), {}
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).split())) from error


class Spec(NamedTuple):
    """`members` has the peer URLs by name, like `--initial-cluster`."""

    members: dict[str, tuple[str, ...]]

    def lists(self, member: Member) -> bool:
        """A member that is listed under its name stays, even at another URL."""
        listed = (url for urls in self.members.values() for url in urls)
        return member.name in self.members or any(url in member.peerURLs for url in listed)


def parse_spec(document: object) -> Spec:
    """Raises ValueError unless `document` is a valid spec.

    >>> parse_spec({"members": "a=http://a:2380"})
    Spec(members={'a': ('http://a:2380',)})
    """
    if not isinstance(document, dict) or not all(isinstance(v, str) for v in document.values()):
        raise ValueError("expected a line of the form `members: a=URL,b=URL`")
    if unknown := document.keys() - {"members"}:
        raise ValueError(f"unknown key {min(unknown)!r}; the only key is members")
    members = values.cluster(" ".join(document.get("members", "").split()))
    if not members:
        raise ValueError("it lists no members")
    for url in values.duplicates([url for urls in members.values() for url in urls]):
        raise ValueError(f"it lists {url} twice")
    return Spec(members)


class SpecSource:
    """Polls the spec. Without `--cluster-spec`, only an embedded member has one: its `peers`.

    - `spec`: the version in force, or None until one has been read.
    - `_latest`: the version that was read last, or None if that has failed. It comes into force
      when it is read again, because a file may have been half written.
    - `addresses`: in Kubernetes, the current IP addresses of the members' host names.
    """

    def __init__(self, config: NodeConfig, read: ReadSpec) -> None:
        has_peers = config.is_embedded and config.has_initial_cluster and not config.cluster_spec
        is_fixed = has_peers and config.strict_reconfig_check
        self.spec = self._latest = Spec(config.initial_cluster) if is_fixed else None
        self.addresses: Mapping[str, str] = {}
        self._config, self._read = config, read
        self._now = asyncio.get_running_loop().time
        self._warnings = ThrottledWarnings(log, self._now)
        self._due_at = 0.0

    @property
    def current(self) -> Spec | None:
        """The version in force, unless the last attempt has read something else, or nothing."""
        return self.spec if self.spec == self._latest else None

    async def poll(self) -> None:
        """Read the spec if that is due."""
        if self._now() >= self._due_at:
            await self._refresh()

    async def catch_up(self) -> None:
        """Read the spec now and, if it has changed, again after a moment."""
        await self._refresh()
        if self._latest not in (self.spec, None):
            await asyncio.sleep(_CONFIRM_SECONDS)
            await self._refresh()

    async def _refresh(self) -> None:
        if not self._config.cluster_spec:
            return
        before, place = self._latest, f"--cluster-spec {self._config.cluster_spec}"
        try:
            document, self.addresses = await asyncio.to_thread(self._read, self._config)
            self._latest = parse_spec(document)
        except (OSError, ValueError) as error:
            self._latest, self.addresses = None, {}
            self._warnings.warn(f"cannot use {place}, so the cluster is not scaled: {error}")
        if self._latest and (self.spec is None or self._latest == before):
            self.spec = self._latest
        self._due_at = self._now() + POLL_SECONDS
