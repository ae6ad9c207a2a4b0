"""An operator's steps on real processes: reads the advice in a log, and follows it."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from esker.process.launcher import COMMAND, initial_cluster
from tests.cluster import eskerctl
from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.storage_faults import WRITES, all_vote, read
from tests.waiting import wait_until


def says(member: Member, words: str) -> str:
    """Wait until the member logs `words`, and return the last such line."""
    wait_until(f"{member.name} says {words!r}", lambda: words in member.log())
    return [line for line in member.log().splitlines() if words in line][-1]


def doctor_finds(check: str, *members: Member, words: str = "") -> dict[str, Any]:
    """Wait until `doctor` reports this problem, with `words` in its solution, and return it."""
    found: list[dict[str, Any]] = []

    def is_reported() -> bool:
        endpoints = ",".join(member.client_url for member in members)
        done = eskerctl.run(
            "doctor", "--seconds=0.1", "-w=json", "--command-timeout=1s", at=endpoints
        )
        problems = json.loads(done.out or "{}").get("problems", [])
        found[:] = [p for p in problems if p["check"] == check and words in p["solution"]]
        assert done.code == 1 or not found
        return bool(found)

    wait_until(f"doctor finds {check} with {words!r}", is_reported)
    return found[0]


def follow(line: str, start: str, at: Member | None = None) -> str:
    """Run the command in `line` that begins with `start`, and return its output."""
    (command,) = (each for each in re.findall(r"`(.*?)`", line) if each.startswith(start))
    if start.startswith("eskerctl"):
        return eskerctl.ok(*shlex.split(command)[1:], at=at.client_url if at else "")
    if start == "esker recover":
        command = f"{shlex.join(COMMAND)} {command.removeprefix('esker ')} --yes"
    return subprocess.run(command, shell=True, check=True, capture_output=True, text=True).stdout


def use_settings(member: Member, printed: str) -> None:
    """Take over the settings that `member add` has printed."""
    for name, value in re.findall(r'ETCD_(\w+)="(.*)"', printed):
        member.flags[name.lower().replace("_", "-")] = value


def has_writes(member: Member) -> bool:
    return read(member, serializable=True) == WRITES


def wait_whole(cluster: Cluster) -> None:
    wait_until("all vote", lambda: all_vote(cluster), 60)
    assert all(read(member) == WRITES for member in cluster)


def grow(cluster: Cluster, name: str) -> Member:
    """Add a learner, and promote it as soon as it has started."""
    member = newcomer(cluster, name, cluster[0].directory.parent)
    number = add(cluster[0], member, learner=True)
    cluster.members.append(member)
    member.start()
    wait_until("it has started", lambda: bool(member.client.status()))
    cluster[0].client.call("cluster/member/promote", {"ID": number})
    return member


def restore(member: Member, snapshot: Path, *listed: Member, options: Sequence[str] = ()) -> None:
    identity = f"--name={member.name}", f"--initial-advertise-peer-urls={member.peer_url}"
    token = member.flags.get("initial-cluster-token", "test")
    cluster = f"--initial-cluster={initial_cluster(listed)}", f"--initial-cluster-token={token}"
    target = f"--data-dir={member.data_dir}"
    eskerctl.ok("snapshot", "restore", str(snapshot), *identity, *cluster, target, *options, at="")


def recover(member: Member, *options: str, answer: str = "") -> subprocess.CompletedProcess[str]:
    command = recover_command(member, *options)
    clean = {name: text for name, text in os.environ.items() if not name.startswith("ETCD_")}
    return subprocess.run(
        command, input=answer, env=clean, capture_output=True, text=True, check=False
    )


def recover_command(member: Member, *options: str) -> list[str]:
    """The command with a file of the member's settings, as Windows would save it."""
    flags = member.flags | {"name": member.name, "data-dir": str(member.data_dir)}
    flags["initial-advertise-peer-urls"] = member.peer_url
    lines = [f'ETCD_{name.upper().replace("-", "_")}="{value}"' for name, value in flags.items()]
    file = member.directory / "esker.env"
    file.write_text("\r\n".join(["# settings", *lines, ""]), encoding="utf-8-sig")
    return [*COMMAND, "recover", f"--env-file={file}", *options]


def save(member: Member) -> Path:
    path = member.directory / "snapshot.db"
    path.write_bytes(b"".join(member.client.snapshot()))
    return path


def newcomer(cluster: Cluster, name: str, root: Path) -> Member:
    """A joining member, configured with the current membership."""
    member = Member(name, root / name)
    known = [f"{each.name}={each.peer_url}" for each in cluster if each.name != name]
    initial = ",".join([*known, f"{name}={member.peer_url}"])
    token = cluster[0].flags["initial-cluster-token"]
    member.flags = {
        "initial-cluster": initial,
        "initial-cluster-token": token,
        "initial-cluster-state": "existing",
    }
    return member


def add(via: Member, added: Member, *, learner: bool = False) -> int:
    body = {"peerURLs": [added.peer_url], "isLearner": learner}
    return int(via.client.call("cluster/member/add", body)["member"]["ID"])


def change_member(via: Member, path: str, number: int) -> dict[str, object]:
    """Retry a change of membership until the cluster is healthy enough to serve it."""
    responses: list[dict[str, object]] = []

    def responded() -> bool:
        responses.append(via.client.call(path, {"ID": number}))
        return True

    wait_until(f"{path} of {number:x}", responded)
    return responses[0]


def move(member: Member, via: Member) -> None:
    """Give a member another peer URL, and restart it there."""
    moved = f"http://127.0.0.1:{free_port()}"
    via.client.call("cluster/member/update", {"ID": member.id, "peerURLs": [moved]})
    member.stop()
    member.peer_url = moved
    member.start()
