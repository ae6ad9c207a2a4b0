"""Three machines that act on the real `decide`, around a model of Raft that fits on a page.

A cluster whose running voters have a quorum has a leader. In one tick, it then brings its members
up to date, takes a write, and carries out repairs. `Machine.state` is what the directory holds.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from math import inf

from msgspec.structs import replace

from esker.node.api.messages import Member
from esker.node.apply.members import first_members, new_cluster_id
from esker.node.config.load import load
from esker.node.membership.decision import Action, Decision, Reason, decide
from esker.node.membership.facts import Cluster, Condition, Directory, Flags, Heard, Report
from esker.node.membership.peers import Description
from esker.node.membership.survey import announcement

NAMES = ("n1", "n2", "n3")
TOKEN = "t"
FLAGS = ("all members", "only itself", "existing")
DIRECTORIES = (
    *("intact", "empty", "damaged", "unreadable for a while", "an older copy", "a peer's copy"),
    *("restored", "another cluster's"),
)
REAL, RESTORED, FOREIGN = 1, 2, 3
"""The origin of the real cluster, and the IDs of the other two."""
TICK_SECONDS = 1.0


def url(name: str) -> str:
    return f"http://{name}:1"


@cache
def flags_of(name: str, kind: str, *more: str) -> Flags:
    listed = [name] if kind == "only itself" else NAMES
    arguments = [
        f"--name={name}",
        f"--initial-advertise-peer-urls={url(name)}",
        f"--initial-cluster={','.join(f'{each}={url(each)}' for each in listed)}",
        f"--initial-cluster-state={'existing' if kind == 'existing' else 'new'}",
        f"--initial-cluster-token={TOKEN}",
    ]
    return Flags.of(load([*arguments, *more], {}))


def founders(names: Iterable[str]) -> list[Member]:
    return first_members({name: [url(name)] for name in names}, TOKEN)


@cache
def real_state(name: str, *, grown: bool = False) -> Description:
    """The files of a member of the real cluster. With `grown`, n1 has founded it alone."""
    ids = {each: founders([each])[0].ID for each in NAMES}
    cluster = new_cluster_id(founders(["n1"] if grown else NAMES))
    if grown:
        ids |= {"n2": 22, "n3": 33}
    members = [Member(ids[each], each, [url(each)]) for each in NAMES]
    return Description(100, members, REAL, cluster, member=ids[name], token=TOKEN, revision=90)


def directory_of(name: str, kind: str, *, grown: bool = False) -> Directory:
    own = real_state(name, grown=grown)
    match kind:
        case "empty":
            return Directory(Condition.EMPTY)
        case "damaged" | "unreadable for a while":  # Only the WAL says whose they are.
            return Directory(
                Condition.DAMAGED, Description(0, [], 0, own.cluster, member=own.member)
            )
        case "an older copy":
            own = replace(own, index=50, revision=40)
        case "a peer's copy":
            own = real_state(NAMES[NAMES.index(name) - 1], grown=grown)
        case "restored":
            own = Description(1, founders(NAMES), 0, RESTORED, token=TOKEN, revision=40)
            own.member = founders([name])[0].ID
        case "another cluster's":  # One member, so that it needs nobody for a quorum.
            own = Description(500, [Member(9, "b1", [url("b1")])], FOREIGN, FOREIGN, member=9)
    return Directory(Condition.INTACT, own)


class Machine:
    """One address, its directory and its process. A supervisor restarts a process that exits."""

    def __init__(self, name: str, flags: Flags, directory: Directory) -> None:
        self.name, self.url, self.flags, self.directory = name, url(name), flags, directory
        self.is_on = self.is_running = False
        self.heard = Heard()
        self.announced: Description | None = None
        self.decision = Decision(Action.WAIT, Reason.LISTENING)
        self.has_leader = False

    @property
    def state(self) -> Description:
        return self.directory.state

    def says(self) -> Description | None:
        if self.is_running:
            return replace(self.state, has_leader=self.has_leader, process=self.heard.process)
        return self.announced

    def lists(self, other: Machine) -> bool:
        return Cluster(self.state).member_at({other.url}) is not None

    def is_seated(self, state: Description) -> bool:
        """Whether it runs as the member that `state` has at its address."""
        seat = Cluster(state).member_at({self.url})
        is_member = seat is not None and self.state.member == seat.ID
        return self.is_running and is_member and self.state.is_same_cluster(state)


class World:
    """`used` has every (cluster ID, origin, member ID) that has had a log."""

    def __init__(self, machines: list[Machine], used: Iterable[tuple[int, int, int]]) -> None:
        self.machines = machines
        self.used = set(used)
        self._numbers = iter(range(1000, 1 << 30))

    def tick(self) -> None:
        for machine in self.machines:
            if machine.is_running:
                self._look_out(machine)
            elif machine.is_on:
                self._start(machine)
        for machine in self.machines:
            machine.has_leader = False
        for members in self.writable():
            self._replicate(members)

    def writable(self) -> list[list[Machine]]:
        """The running members of each cluster that has a quorum, the most recent first."""
        found: list[list[Machine]] = []
        for newest in sorted(self.machines, key=lambda each: -each.state.index):
            if not newest.is_running or any(newest in members for members in found):
                continue
            state = newest.state
            members = [
                newest,
                *(m for m in self.machines if m is not newest and m.is_seated(state)),
            ]
            voters = {each.ID for each in state.members if not each.isLearner}
            votes = [m for m in members if m.state.member in voters and m.is_seated(state)]
            if voters == {state.member} or len(votes) > len(voters) // 2:
                found.append(members)
        return found

    def _replicate(self, machines: list[Machine]) -> None:
        old, names = machines[0].state, {each.state.member: each.name for each in machines}
        state = replace(old, index=old.index + 1, revision=old.revision + 1)
        state.origin = old.origin or next(self._numbers)
        state.members = [
            Member(each.ID, names[each.ID], each.peerURLs) if each.ID in names else each
            for each in old.members
        ]
        for waiting in self.machines:
            offer, seat = waiting.announced, Cluster(state).member_at({waiting.url})
            if offer and seat and offer.replaces == seat.ID and offer.is_same_cluster(state):
                learner = Member(offer.new_id, seat.name, seat.peerURLs, isLearner=True)
                state.members = [learner if each is seat else each for each in state.members]
                state.repaired = [*state.repaired, offer.new_id]
        for machine in machines:
            machine.has_leader = True
            own = replace(state, member=machine.state.member)
            machine.directory = Directory(Condition.INTACT, own)
            self.used.add((state.cluster, state.origin, own.member))

    def _reports(self, machine: Machine, probed: set[str]) -> list[Report]:
        reports = []
        for other in self.machines:
            if (state := other.says()) is None:
                continue
            if other.url in probed:
                reports.append(Report(state, other.url))
            if other.is_running and other.lists(machine) and not machine.is_seated(other.state):
                seat = Cluster(state).member_at({machine.url})
                reports.append(Report(replace(state, to=seat.ID if seat else 0)))
        return reports

    def _look_out(self, machine: Machine) -> None:
        own = machine.says()
        assert own is not None
        probed = {m.url for m in self.machines if machine.lists(m) and not m.is_seated(own)}
        seat = Cluster(own).get(own.member)
        if len(own.members) == 1:
            probed.update(*machine.flags.peers.values())
        elif seat and not machine.has_leader:
            probed.update(seat.peerURLs)
        heard = Heard(self._reports(machine, probed), inf, process=own.process)
        directory = machine.directory
        decision = decide(machine.flags, directory, heard)
        if any(own.is_same_cluster(r.state) and self._removes(r.state, own) for r in heard.reports):
            decision = decide(machine.flags, directory._replace(condition=Condition.REMOVED), heard)
            if decision.action is Action.REPLACE:
                machine.directory = directory._replace(condition=Condition.DAMAGED)
        if decision.reason is Reason.TWIN:
            machine.directory = directory._replace(condition=Condition.DIVERGED)
        if decision.action is not Action.OPEN:
            machine.decision, machine.is_running, machine.heard = decision, False, Heard()

    @staticmethod
    def _removes(state: Description, own: Description) -> bool:
        return state.index > own.index > 0 and Cluster(state).get(own.member) is None

    def _start(self, machine: Machine) -> None:
        flags, directory, heard = machine.flags, machine.directory, machine.heard
        if heard.process:
            heard = heard._replace(seconds=heard.seconds + TICK_SECONDS)
        else:
            heard = Heard(process=next(self._numbers), new_id=next(self._numbers))
        probed = {url for urls in heard.peers(flags).values() for url in urls}
        probed.update(url for member in directory.state.members for url in member.peerURLs)
        heard = heard._replace(reports=self._reports(machine, probed))
        decision = machine.decision = decide(flags, directory, heard)
        machine.heard, machine.announced = heard, None
        if decision.action in (Action.WAIT, Action.REPLACE):
            machine.announced = announcement(flags, directory, decision, heard)
            if decision.is_waiting_for_home and decision.cluster:
                machine.heard = heard._replace(former=decision.cluster.state)
        elif decision.action is Action.EXIT:
            machine.heard = Heard()
        else:
            if decision.action is not Action.OPEN:
                machine.directory = Directory(Condition.INTACT, self._create(machine, decision))
            machine.is_running = True

    def _create(self, machine: Machine, decision: Decision) -> Description:
        """The state of a founder, or of a member that joins. This checks rules 1 and 3."""
        flags, files = machine.flags, machine.state
        if decision.cluster and decision.seat:
            state = decision.cluster.state
            assert (state.cluster, state.origin, decision.seat.ID) not in self.used, "a used ID"
            assert FOREIGN not in (state.cluster, files.cluster), "it joins another cluster"
            assert files.cluster in (0, state.cluster), "it gives up another cluster's files"
        if decision.action is Action.JOIN and decision.seat:
            return Description(0, [], 0, state.cluster, member=decision.seat.ID)
        assert machine.directory.condition is Condition.EMPTY, "it founds over its files"
        if decision.reason is Reason.NEW:
            for other in self.machines:
                could_know = other.name in flags.peers or (
                    other.is_running and other.lists(machine)
                )
                assert not (could_know and other.state.revision > 1), "it serves an empty store"
        members = founders([flags.name, *flags.peers])
        return Description(1, members, 0, flags.cluster_id, member=flags.founder_id, revision=1)
