"""Members start from every state in which an earlier release can leave a data directory.

`tests.baseline` describes the states. Only outcomes are checked: not what a member logs, nor
whether one that must not serve exits or waits.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import pytest

from esker.process.launcher import initial_cluster
from tests import baseline
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import run
from tests.cluster.harness import Member
from tests.waiting import wait_until

pytestmark = pytest.mark.xdist_group("stored peer ports")


class State(NamedTuple):
    """`size` members are in --initial-cluster.

    The directories in `serving` start first. Those in `refused` follow, and must not serve.
    """

    size: int = 3
    serving: tuple[str, ...] = ("n1", "n2", "n3")
    refused: tuple[str, ...] = ()
    to_repair: str = ""
    learner: str = ""


ALONE = State(1, ("n1",))
STATES = {
    "founder": ALONE,
    "founders": State(),
    "restored-alone": ALONE,
    "restored-three": State(),
    "restored-and-run": State(),
    "forced": State(serving=("n1",), refused=("n2-before", "n3-before")),
    "forced-early": State(serving=("n1",)),
    "recovered": State(refused=("n3-before",)),
    "restore-pending": State(),
    "lost-writes": State(serving=("n2", "n3"), refused=("n1",)),
    "gave-way": State(1, serving=(), refused=("n1",)),
    "damaged": State(to_repair="n3"),
    "repaired": State(),
    "learner": State(learner="n3"),
    "removed": State(serving=("n1", "n2"), refused=("n3",)),
    "adopted": State(),
    "adopting": ALONE,
    "restoring": State(1, serving=(), refused=("n1",)),
}
STATES_BY_COMMIT = {
    "e7bb3e32": STATES,
    "7ac66e31": {
        "founders": State(),
        "restored-three": State(),
        "forced": STATES["forced"],
        "recovered": State(),
        "repaired": State(),
        "adopted": State(),
    },
    "40906767": {
        name: State() if name == "recovered" else state
        for name, state in STATES.items()
        if name not in ("forced-early", "restore-pending", "gave-way", "restoring")
    },
}


def check_values(member: Member) -> None:
    """The read is serializable, because a learner serves no others."""

    def has_values() -> bool:
        found = member.client.everything(serializable=True)
        return {kv.key: kv.value for kv in found} == baseline.STATE_VALUES

    wait_until(f"{member.name} serves the keys", has_values)


def check_refused(member: Member, directory: Path) -> None:
    """Start the member on `directory`, and watch it until it has exited or is waiting."""
    member.kill()
    member.data_dir = directory
    (database,) = directory.glob("**/backend/*/data.mdb")
    member.allowed_exits.add(1)
    member.start()

    def has_decided() -> bool:
        assert not member.client.healthy(), f"{directory.name} serves"
        return not member.running or member.client.metrics().get("esker_member_waiting") == 1

    wait_until(f"{directory.name} has exited or is waiting", has_decided)
    assert not member.client.healthy()
    assert database.exists()


@pytest.mark.parametrize(
    ("commit", "name"),
    [(commit, name) for commit, states in STATES_BY_COMMIT.items() for name in states],
)
def test_a_state(
    peer_ports: tuple[int, ...], new_cluster: NewCluster, tmp_path: Path, commit: str, name: str
) -> None:
    baseline.unpack(f"{commit}-states", tmp_path, only=name)
    state, folder = STATES_BY_COMMIT[commit][name], tmp_path / name
    ids = json.loads((folder / "ids.json").read_text())
    cluster = new_cluster(state.size)
    members = {member.name: member for member in cluster}
    for member, port in zip(cluster, peer_ports, strict=False):
        member.peer_url, member.data_dir = f"http://127.0.0.1:{port}", folder / member.name
    for member in cluster:
        is_learner = member.name == state.learner
        listed = [each for each in cluster if is_learner or each.name != state.learner]
        member.flags["initial-cluster"] = initial_cluster(listed)
        member.flags["initial-cluster-state"] = "existing" if is_learner else "new"

    def check_serving(serving: list[Member]) -> None:
        for member in serving:
            if member.name != state.learner:
                member.wait_healthy()
            check_values(member)
            # A member that had rejected its files would have been repaired, and have a new ID.
            assert (member.id != ids[member.name]) == (member.name == state.to_repair)

    for each in state.serving:
        members[each].start()
    check_serving([members[each] for each in state.serving])

    for each in state.serving[:1]:
        # The tools must not trip over anything that the state has left behind.
        for source in ((), ("--from", str(members[each].data_dir))):
            done = run("space", *source, at=members[each].client_url)
            assert done.code == 0, done.err

    refused = {each.removesuffix("-before"): folder / each for each in state.refused}
    for each, directory in refused.items():
        check_refused(members[each], directory)
    if refused:
        # They have not stopped the others, and a wait was not just a step on the way to serving.
        check_serving([members[each] for each in state.serving if each not in refused])
        assert not [each for each in refused if members[each].client.healthy()]
