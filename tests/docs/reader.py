"""A reader who tries each command of a page.

The pages name addresses such as 127.0.0.1:2379 and 10.0.0.2:2379. Tests that run in parallel cannot
share these, so the reader uses free ports of the loopback interface instead, and translates the
addresses in the commands and in their output.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from esker.testing import Cluster
from tests.cluster.etcd_programs import ANY_ETCD
from tests.cluster.harness import free_port
from tests.docs.pages import ROOT, Step, pattern
from tests.docs.terminal import FAILED, Terminal

ADDRESS = re.compile(r"\b(?:127\.0\.0\.1|localhost|10\.0\.0\.\d+):\d{4,5}\b")
CLIENTS = ("127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379")
PEERS = ("127.0.0.1:2380", "127.0.0.1:22380", "127.0.0.1:32380")
"""The addresses of the first three members on one machine."""
SAME = {
    f"10.0.0.{number}:{port}": address
    for port, addresses in ((2379, CLIENTS), (2380, PEERS))
    for number, address in enumerate(addresses, 1)
}
"""Other pages run the same members on three machines."""

LOCAL_MEMBERS = """[members]
n1 = { client = "http://127.0.0.1:2379", peer = "http://127.0.0.1:2380" }
n2 = { client = "http://127.0.0.1:22379", peer = "http://127.0.0.1:22380" }
n3 = { client = "http://127.0.0.1:32379", peer = "http://127.0.0.1:32380" }
"""

PROGRAMS = {
    # Without flags, a member listens on its default addresses.
    "esker": """
if [ "$1" = local ]; then shift; set -- local --config "$LOCAL_MEMBERS" "$@"; fi
export ETCD_LISTEN_CLIENT_URLS="${ETCD_LISTEN_CLIENT_URLS:-http://$CLIENT}"
export ETCD_ADVERTISE_CLIENT_URLS="${ETCD_ADVERTISE_CLIENT_URLS:-http://$CLIENT}"
export ETCD_LISTEN_PEER_URLS="${ETCD_LISTEN_PEER_URLS:-http://$PEER}"
export ETCD_INITIAL_ADVERTISE_PEER_URLS="${ETCD_INITIAL_ADVERTISE_PEER_URLS:-http://$PEER}"
exec "$PYTHON" -P -m esker "$@"
""",
    "eskerctl": 'exec "$PYTHON" -P -m esker.ctl "$@"\n',
    "python": 'exec "$PYTHON" "$@"\n',
    "pytest": 'exec "$PYTHON" -m pytest "$@"\n',
    # The rest provoke incidents in `before` comments. This starts n1, n2 or n3, with more flags.
    "start-member": """
name=$1; shift
case $name in
  n1) client=127.0.0.1:2379 peer=127.0.0.1:2380 ;;
  n2) client=127.0.0.1:22379 peer=127.0.0.1:22380 ;;
  n3) client=127.0.0.1:32379 peer=127.0.0.1:32380 ;;
esac
s=${SCHEME:-http}
esker --name $name --data-dir $name.esker \
  --listen-client-urls $s://$client --advertise-client-urls $s://$client \
  --listen-peer-urls $s://$peer --initial-advertise-peer-urls $s://$peer \
  --initial-cluster n1=$s://127.0.0.1:2380,n2=$s://127.0.0.1:22380,n3=$s://127.0.0.1:32380 \
  "$@" >>$name.log 2>&1 &
echo $! >$name.pid
""",
    "start-members": 'for name in n1 n2 n3; do start-member $name "$@"; done\n',
    # The arguments are the file's name, the common name, and the CA's file.
    "issue": """
ca=${3:-ca}
openssl req -x509 -newkey rsa:2048 -nodes -days 9 -subj /CN=$2 -CA $ca.crt -CAkey $ca.key \
  -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout $1.key -out $1.crt
""",
    "make-certificates": """
openssl req -x509 -newkey rsa:2048 -nodes -days 9 -subj /CN=esker-ca -keyout ca.key -out ca.crt
for name in n1 n2 n3; do issue $name esker-member; done
issue root root
""",
    "start-secure-member": """
SCHEME=https start-member $1 --client-cert-auth --peer-client-cert-auth \
  --cert-file $1.crt --key-file $1.key --trusted-ca-file ca.crt \
  --peer-cert-file $1.crt --peer-key-file $1.key --peer-trusted-ca-file ca.crt
""",
    # The arguments are its directory, client address and peer address. It gets one key.
    "start-etcd": """
etcd --name n1 --data-dir $1 --listen-client-urls http://$2 --advertise-client-urls http://$2 \
  --listen-peer-urls http://$3 --initial-advertise-peer-urls http://$3 \
  --initial-cluster n1=http://$3 >etcd.log 2>&1 &
echo $! >etcd.pid
until etcdctl --endpoints $2 put color red; do sleep 0.2; done
""",
    # A killed member may stay a zombie, which has no open files.
    "kill-member": """
pid=$(cat $1.pid); kill -${2:-KILL} $pid
while [ -n "$(ls /proc/$pid/task/*/fd 2>/dev/null | grep '^[0-9]')" ]; do sleep 0.1; done
""",
    "alter-a-value": """
PYTHONPATH="$ROOT" exec "$PYTHON" -c "
from pathlib import Path
from tests.chaos.disks import alter_a_value
alter_a_value(Path('$1'))"
""",
}


class Reader:
    """Runs one page's steps in an empty directory. Leaving the `with` block stops all processes."""

    def __init__(self, page: Path, files: Path) -> None:
        self.page = page
        self._files = files
        self._home = files / "home"
        self._addresses: dict[str, str] = {}
        """Maps the page's addresses to this test's, except for those in SAME."""
        self._names: dict[str, str] = {}
        """Maps this test's addresses to the ones that the page last used."""
        self._terminals: list[Terminal] = []
        self._exports: list[str] = []
        """The variables that the page exports. Readers export them in each terminal."""
        self._staying: list[tuple[Terminal, Step]] = []
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._home.mkdir()
        programs = self._files / "programs"
        programs.mkdir()
        for name, script in PROGRAMS.items():
            (programs / name).write_text(f"#!/bin/sh\n{self._real(script)}")
            (programs / name).chmod(0o755)
        for name, program in ANY_ETCD._asdict().items():
            if program:
                (programs / name).symlink_to(program)
        return self

    def __exit__(self, *_: object) -> None:
        for terminal in self._terminals:
            terminal.end()
        self._stack.close()

    def read(self, steps: Iterable[Step]) -> None:
        """Run steps of the page. Raises AssertionError if a command or its output is wrong."""
        for step in steps:
            if step.kind == "cluster":
                self._start_cluster(step.text)
            elif step.kind == "stays":
                terminal = self._terminal()
                terminal.start(self._real(step.text))
                self._staying.append((terminal, step))
            elif step.kind == "file":
                (self._home / str(step.output)).write_text(self._real(step.text))
            elif step.kind != "run by":
                self.run(step)
        for terminal, step in self._staying:
            expected = pattern(step.output or "")
            terminal.wait(
                lambda output, expected=expected: bool(expected.match(self._shown(output)))
            )

    def _start_cluster(self, text: str) -> None:
        size, *flags = text.split()
        named = dict(flag.replace("-", "_").split("=", 1) for flag in flags)
        cluster = self._stack.enter_context(Cluster(int(size), **named))
        for member, client, peer in zip(cluster, CLIENTS, PEERS, strict=False):
            self._addresses[client] = member.endpoint
            self._addresses[peer] = f"{member.host}:{member.peer_port}"
            self._names |= {member.endpoint: client, self._addresses[peer]: peer}

    def interrupt(self) -> None:
        """Press Ctrl-C in each terminal whose command is still running, and close it."""
        for terminal in [each for each in self._terminals if each.busy]:
            terminal.end()

    def run(self, step: Step) -> str:
        """Run one command, check it like `read`, and return its output."""
        if step.text.startswith("export "):
            self._exports.append(step.text)
        terminal = self._terminal()
        output = self._shown(terminal.run(self._real(step.text)))
        where = f"{self.page.name}:{step.line}: {step.text}\n{output}"
        if step.output is None:
            assert FAILED not in output, where
        else:
            found = output.replace(FAILED, "").strip()
            assert pattern(step.output).fullmatch(found), f"{where}\ninstead of\n{step.output}"
            # `doctor` also fails if this machine's disk is slow.
            may_fail = "rror" in step.output or step.text.endswith(" doctor")
            assert may_fail or FAILED not in output, where
        return output

    def _terminal(self) -> Terminal:
        """Return an idle terminal. A reader would open a new one next to a running server."""
        for terminal in self._terminals:
            if not terminal.busy:
                return terminal
        files = self._files / f"terminal-{len(self._terminals)}"
        terminal = Terminal(self._home, self._environment(), files)
        for command in self._exports:
            terminal.run(self._real(command))
        self._terminals.append(terminal)
        return terminal

    def _environment(self) -> dict[str, str]:
        inherited = {
            name: text
            for name, text in os.environ.items()
            if not name.startswith(("ETCD", "ESKER", "PYTEST"))
        }
        client, peer = self._real(CLIENTS[0]), self._real(PEERS[0])
        members = self._files / "members.toml"
        members.write_text(self._real(LOCAL_MEMBERS))
        return {
            **inherited,
            "HOME": str(self._home),
            "PATH": f"{self._files / 'programs'}:{os.environ['PATH']}",
            "PYTHON": sys.executable,
            "ROOT": str(ROOT),
            "SNAPSHOTS": str(ROOT / "tests" / "etcd_snapshots"),
            "COLUMNS": "200",
            "LOCAL_MEMBERS": str(members),
            "CLIENT": client,
            "PEER": peer,
            "ESKERCTL_ENDPOINTS": client,
            # Other tests can stall a member for longer than the default 5 s.
            "ESKERCTL_COMMAND_TIMEOUT": "60s",
            "PYTEST_PLUGINS": "esker.pytest_plugin",
        }

    def _real(self, text: str) -> str:
        """Replace the page's addresses with this test's."""

        def address(found: re.Match[str]) -> str:
            name = SAME.get(found[0], found[0])
            if name not in self._addresses:
                self._addresses[name] = f"127.0.0.1:{free_port()}"
            self._names[self._addresses[name]] = found[0]
            return self._addresses[name]

        return ADDRESS.sub(address, text).replace("/var/lib/", f"{self._home}/")

    def _shown(self, text: str) -> str:
        """Replace this test's addresses with the page's."""
        return ADDRESS.sub(lambda found: self._names.get(found[0], found[0]), text)
