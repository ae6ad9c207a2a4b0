"""A peer network made of network namespaces, where firewall rules drop packets. Needs root.

Each run creates and removes its own addresses, bridge and veth pairs. A rule in the receiver's
namespace drops packets from one peer. Nothing is buffered and connections time out, as on a real
network. Clients connect from outside and are unaffected.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from tests.chaos.links import Pair

MEMBER_PORT, CLIENT_PORT = 2380, 2379
CHAIN = "chaos"
COMMAND_SECONDS = 10.0


class NoNamespaces(Exception):
    """The namespaces cannot be created. The message says why."""


def command(*words: str) -> None:
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
    )
    if done.returncode:
        raise NoNamespaces(f"{' '.join(words)}: {done.stderr.strip()}")


class Namespaces:
    """Has the interface of `Links`. `prefix(name)` runs a command in a member's namespace."""

    def __init__(self, _processes: Callable[[], Mapping[str, int]], _seed: int = 0) -> None:
        if os.geteuid() != 0:
            raise NoNamespaces("only root may make network namespaces")
        number = os.getpid()
        self._tag = f"ek{number % 100_000}"
        self._net = f"10.{200 + number % 50}.{number // 50 % 250}"
        self._members: dict[str, str] = {}
        self._bridge = f"{self._tag}b"
        command("ip", "link", "add", self._bridge, "type", "bridge")
        command("ip", "address", "add", f"{self._net}.254/24", "dev", self._bridge)
        command("ip", "link", "set", self._bridge, "up")
        # A host that filters bridge traffic, as Docker hosts do, would drop the members' packets.
        self._filter = ("FORWARD", "-i", self._bridge, "-o", self._bridge, "-j", "ACCEPT")
        command("iptables", "-I", *self._filter)

    def place(self, name: str) -> tuple[str, str]:
        """Create the namespace of a member. Returns its client URL and its peer URL."""
        address = f"{self._net}.{len(self._members) + 1}"
        space, outside = f"{self._tag}{name}", f"{self._tag}{name}"[-12:] + "v"
        command("ip", "netns", "add", space)
        self._members[name] = address
        inside = ("ip", "netns", "exec", space)
        command("ip", "link", "add", outside, "type", "veth", "peer", "eth0", "netns", space)
        command("ip", "link", "set", outside, "master", self._bridge, "up")
        command(*inside, "ip", "address", "add", f"{address}/24", "dev", "eth0")
        command(*inside, "ip", "link", "set", "eth0", "up")
        command(*inside, "ip", "link", "set", "lo", "up")
        command(*inside, "iptables", "-N", CHAIN)
        command(*inside, "iptables", "-A", "INPUT", "-j", CHAIN)
        return f"http://{address}:{CLIENT_PORT}", f"http://{address}:{MEMBER_PORT}"

    def add(self, _name: str, url: str) -> str:
        """Return `url`, because members reach each other directly."""
        return url

    def prefix(self, name: str) -> tuple[str, ...]:
        return ("ip", "netns", "exec", f"{self._tag}{name}")

    def _rule(self, receiver: str, *words: str) -> None:
        command(*self.prefix(receiver), "iptables", *words)

    # -- faults

    def cut(self, pairs: Iterable[Pair]) -> None:
        for sender, receiver in pairs:
            self._rule(receiver, "-A", CHAIN, "-s", self._members[sender], "-j", "DROP")

    def lose(self, pairs: Iterable[Pair], loss: float, reset: float) -> None:
        """Drop packets. `reset` is ignored, because only an endpoint can reset a connection."""
        chance = ("-m", "statistic", "--mode", "random", "--probability", f"{loss + reset:.3f}")
        for sender, receiver in pairs:
            self._rule(receiver, "-A", CHAIN, "-s", self._members[sender], *chance, "-j", "DROP")

    def slow(self, pairs: Iterable[Pair], seconds: float) -> None:
        """Delay all packets that these members send, to any receiver. Raises NoNamespaces if the
        kernel has no netem.
        """
        delay = f"{seconds * 1000:.0f}ms"
        for sender in {sender for sender, _ in pairs}:
            command(
                *self.prefix(sender),
                *("tc", "qdisc", "replace", "dev", "eth0", "root", "netem", "delay", delay),
            )

    def reset(self) -> int:
        """Close the peer connections from inside each namespace. Return how many members did so."""
        for name, address in self._members.items():
            others = [other for other in self._members.values() if other != address]
            for other in others:
                command(*self.prefix(name), "ss", "-K", "dst", other)
        return len(self._members)

    def heal(self, *, late: bool = True) -> None:
        """Heal all links. Dropped packets are gone, so `late` is ignored."""
        del late
        for name in self._members:
            self._rule(name, "-F", CHAIN)
            subprocess.run(
                [*self.prefix(name), "tc", "qdisc", "del", "dev", "eth0", "root"],
                capture_output=True, timeout=COMMAND_SECONDS, check=False,
            )  # fmt: skip

    def close(self) -> None:
        """Remove everything that was created."""
        spaces = [("ip", "netns", "delete", f"{self._tag}{name}") for name in self._members]
        rule, bridge = ("iptables", "-D", *self._filter), ("ip", "link", "delete", self._bridge)
        for words in (*spaces, rule, bridge):
            with suppress(NoNamespaces):
                command(*words)
