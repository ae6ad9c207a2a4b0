"""One start of a member: carries out what `decide` says, until the member may run, and afterwards.

    look at the files ──► ask the peers ──► decide ── open, birth or join ──► run ──► restart
            ▲                                 │ wait, offer an ID, or seal
            └─────────────────────────────────┘

The restart gives the next start a process without the threads, locks and maps of the old data.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Protocol

import msgspec

from esker.node.apply.members import Members
from esker.node.config.settings import NodeConfig
from esker.node.config.validate import bootstrap_errors
from esker.node.files.bootstrap import BootstrapError
from esker.node.identity import birth
from esker.node.identity.advice import CONVERSION, Advice, advise, finding_of, name_of
from esker.node.identity.alone import RENEW_SECONDS, AloneNote
from esker.node.identity.decide import Action, Decision, Row, decide
from esker.node.identity.description import Order, State
from esker.node.identity.directory import DataDirectory, Loaded, gone_advice
from esker.node.identity.facts import Cause, Condition, Files, Flags, Seal
from esker.node.identity.spec import SpecSource
from esker.node.identity.survey import PROBE_SECONDS, PeerPorts, Survey
from esker.node.storage.damage import damage_in
from esker.node.storage.file_guard import FilesGone
from esker.protocol.unix_sockets import NO_PEER_URL
from esker.raft.core.errors import Diverged, EntriesLost
from esker.raft.core.types import Position

log = logging.getLogger("esker.repair")

_EARLY_POLL_SECONDS, _EARLY_SECONDS = 0.05, 2.0
"""The members of a new cluster usually start together, and should find each other quickly."""
DELETED_SECONDS = 5.0
"""How long an operator who has deleted the data directory gets to put another in its place."""
_CAUSES = {Row.REPLACED: Cause.REPLACED, Row.RIVAL: Cause.RIVAL, Row.LOST_WRITES: Cause.LOST_WRITES}


class Memory(msgspec.Struct, frozen=True):
    """What a member takes along when it restarts itself; see `DataDirectory` and `Heard`."""

    had_files: bool = False
    suspicion: str = ""
    met: frozenset[str] = frozenset()


class Restart(Exception):
    """The member must start again."""

    def __init__(self, reason: str, memory: Memory) -> None:
        super().__init__(reason)
        self.memory = memory


class Refused(BootstrapError):
    """The member exits because of this row of the table."""

    def __init__(self, text: str, row: Row) -> None:
        super().__init__(text)
        self.row = row


class ReportWait(Protocol):
    async def __call__(self, advice: Advice, salvage: Callable[[], str] = str, /) -> None:
        """See `node.member.waiting.Waiting.report`."""


class Start:
    """`draw()` returns a random, nonzero 63-bit number. `salvage()` blocks, and says what can be
    saved from damaged files. For `clock_revision()`, see `node.files.restore`. `process`
    identifies this process to its peers.

    `flags` are those of the last decision. `floor` is for this run only. `_offered` is the origin
    and the seat for which it has last drawn an ID.
    """

    def __init__(
        self,
        directory: DataDirectory,
        ports: PeerPorts,
        source: SpecSource,
        memory: Memory,
        *,
        alone: AloneNote,
        report: ReportWait,
        draw: Callable[[], int],
        clock_revision: Callable[[], int],
        salvage: Callable[[], str],
    ) -> None:
        self._directory, self._config = directory, directory.config
        self._ports, self._source = ports, source
        self._report, self._draw, self._salvage = report, draw, salvage
        self._clock_revision, self._alone = clock_revision, alone
        self._lone_origin = 0
        self._now = asyncio.get_running_loop().time
        self._switch = birth.Switch(directory)
        self._offered: tuple[int, int] | None = None
        directory.had_files, directory.suspicion = memory.had_files, memory.suspicion
        self.flags, self.floor, self.process = Flags.of(self._config), Position(), draw()
        self.survey = Survey(ports, process=self.process, met=memory.met)

    # -- before the member runs

    async def run(self) -> Loaded:
        """Return the files once the member may run on them. Raises BootstrapError and OSError."""
        try:
            if self._config.force_new_cluster and not self._directory.is_forced:
                log.warning("ignoring --force-new-cluster until a start without it")
            # Listening also catches a wrong address in time. The first start persists every
            # member's peer URLs, so fixing the flag afterwards would have no effect.
            async with self.survey.answering(self._config.listen_peer_urls):
                if self._directory.adoption.is_needed():
                    await self._report(CONVERSION)
                while not await self._step():
                    pass
        except PermissionError as error:
            raise BootstrapError(_denied(self._config, error)) from error
        return self._directory.begin_run()

    async def _step(self) -> bool:
        """Decide once, and act on it. Return whether the member may run."""
        directory, survey = self._directory, self.survey
        await directory.look()
        if self._config.is_embedded and not self._config.force_new_cluster:
            _check_cluster(self._config, directory.found.state)
        began = self._now()
        await self._ask(directory.found)
        directory.notice_changes()
        files = directory.found
        if files.condition is not Condition.CHANGING and (order := survey.order):
            survey.order = None
            if await self._obey(order):
                return True
            files = directory.found
        decision = decide(self.flags, files, survey.heard)
        if decision.action is Action.OFFER:
            self._offer(files, decision)
        survey.announce(self.flags, files, decision, directory.staged())
        match decision.action:
            case Action.OPEN:
                self.floor = decision.floor
                return True
            case Action.BIRTH | Action.JOIN if directory.etcd and not files.seal:
                step = self._switch.step(decision, self._draw())
                await self._work_on(CONVERSION, step)
            case Action.BIRTH if decision.row is Row.FORCED:
                await self._force(files.state)
            case Action.BIRTH | Action.JOIN:
                await self._begin(decision)
                return True
            case Action.SEAL:
                self._seal(decision)
            case Action.EXIT:
                raise await self._refusal(files, decision)
            case _:
                await self._wait(files, decision, began)
        return False

    async def _ask(self, files: Files) -> None:
        config, directory = self._config, self._directory
        await self._source.poll()
        spec = self._source.spec
        # These flags were not validated if there was a directory, but it has turned out empty.
        is_new = files.condition is Condition.EMPTY and not (spec or self.survey.heard.seconds)
        if is_new and (errors := list(bootstrap_errors(config))):
            raise BootstrapError(f"{config.data_dir} has no data, and {'; '.join(errors)}")
        flags = Flags.of(config, spec.members if spec else None)
        alone = 0 if flags.peers else self._alone.read()
        flags = flags._replace(
            force=directory.is_forced, had_files=directory.had_files, ran_alone=alone
        )
        self.flags = await self.survey.ask(flags, files.state)

    def _offer(self, files: Files, decision: Decision) -> None:
        """Each seat of each cluster gets a new ID: the last one may have been used and removed."""
        assert decision.cluster is not None
        offer = decision.cluster.state.origin, decision.seat.ID if decision.seat else 0
        if offer != self._offered:
            self._offered = offer
            self.survey.heard = self.survey.heard._replace(new_id=self._draw())
            if decision.seat:
                finding = finding_of(self._config, files, decision)
                log.warning("asking the cluster to replace this member", extra={"reason": finding})

    async def _begin(self, decision: Decision) -> None:
        directory, spec = self._directory, self._source.spec
        listed = spec.members if spec else self._config.initial_cluster
        home = decision.cluster.state.origin if decision.cluster else 0
        offered_to = self._offered[0] if self._offered else 0
        if offered_to not in (0, home) and directory.found.condition is Condition.EMPTY:
            log.warning("the cluster that this member belonged to is gone; joining a new one")
        if decision.action is Action.JOIN:
            finding = finding_of(self._config, directory.found, decision)
            await birth.join(directory, self.flags, listed, decision, finding)
        else:
            origin = self._draw()
            if birth.awaits_bump(directory.found):
                origin = birth.with_time(origin, self._clock_revision())
            await birth.found(directory, listed, decision, origin)

    async def _force(self, own: State) -> None:
        revisions = (each.revision for each in self.survey.heard.states if own.is_kin(each))
        order = Order(self.process, self._draw(), revision=max(revisions, default=0))
        await birth.force(self._directory, self.flags, order, self._clock_revision())

    async def _obey(self, order: Order) -> bool:
        """Return whether the member has been born anew."""
        directory, files = self._directory, self._directory.found
        if order.past is None:
            self._agree_to(order, files)
            return False
        has_agreed = files.seal is not None and files.seal.origin == order.origin
        if not has_agreed or (order.restores and order.origin not in directory.staged()):
            return False
        recovery = birth.recover(directory, self.flags, order, self._clock_revision())
        await self._work_on(Advice("a recovery"), recovery)
        return True

    def _agree_to(self, order: Order, files: Files) -> None:
        if order.origin not in (files.state.origin, files.seal and files.seal.origin):
            log.warning("stopping for `esker recover`", extra={"origin": f"{order.origin:x}"})
            self._directory.seal(Seal(Cause.RECOVERY, origin=order.origin))

    def _seal(self, decision: Decision) -> None:
        cause = _CAUSES[decision.row]
        other = name_of(decision.cluster.state if decision.cluster else None)
        if cause is Cause.LOST_WRITES:
            other = f"this member's log conflicts with that of {other}"
        log.warning("sealing this member", extra={"cause": cause.value, "finding": other})
        self._directory.seal(Seal(cause, other))

    async def _wait(self, files: Files, decision: Decision, began: float) -> None:
        advice = self._advise(files, decision)
        await self._report(advice, lambda: self._salvaged(advice))
        await asyncio.sleep(_EARLY_POLL_SECONDS)
        will_be_told = files.state.members and decision.peers  # Their files list this one too.
        if will_be_told or self.survey.heard.seconds >= _EARLY_SECONDS:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(began + PROBE_SECONDS):
                    await self.survey.has_news.wait()

    async def _work_on(self, advice: Advice, work: Coroutine[None, None, None]) -> None:
        """Take a long step. Keep reporting meanwhile, so that probes get a response."""
        step = asyncio.create_task(work)
        try:
            while not step.done():
                await self._report(advice)
                await asyncio.wait([step], timeout=PROBE_SECONDS)
        finally:
            step.cancel()
        step.result()

    def _advise(self, files: Files, decision: Decision) -> Advice:
        facts, disk = (self.flags, files, self.survey.heard), self._directory.opener.disk
        return advise(self._config, disk, facts, decision, self._ports.failures)

    def _salvaged(self, advice: Advice) -> str:
        return f" {self._salvage()}" if advice.damage else ""

    async def _refusal(self, files: Files, decision: Decision) -> Refused:
        advice = self._advise(files, decision)
        salvaged = await asyncio.to_thread(self._salvaged, advice)
        return Refused(advice.for_log + salvaged, decision.row)

    # -- while it runs, and afterwards

    def note_members(self, members: Members, own: int) -> None:
        """Call at the start, and with each change, before a new member can learn of it."""
        is_alone = self.flags.listens and [each.ID for each in members.list()] == [own]
        self._lone_origin = members.origin if is_alone else 0
        self._alone.write(self._lone_origin)

    async def renew_note(self) -> None:
        """Return once the member has peers."""
        while self._lone_origin:
            self._alone.write(self._lone_origin)
            await asyncio.sleep(RENEW_SECONDS)

    def running_flags(self) -> Flags:
        """Like `flags`, but with the peers that the cluster spec has by now."""
        spec = self._source.spec
        peers = Flags.of(self._config, spec.members).peers if spec else self.flags.peers
        return self.flags._replace(peers=peers, force=False)

    def interrupt(self, files: Files, cause: Decision | Order) -> Exception | None:
        """Return what ends the run, given what the member has heard. A seal is written first."""
        try:
            if isinstance(cause, Order):
                if cause.past is not None or cause.origin == files.state.origin:
                    return None
                self._agree_to(cause, files)
                return self._restart("a recovery has begun", files)
            if cause.action is Action.SEAL:
                self._seal(cause)
        except OSError as error:
            return error
        met = cause.cluster.state.urls if cause.cluster else files.state.urls
        return Restart("it has learned that it may not serve these files", Memory(True, met=met))

    def _restart(self, reason: str, files: Files, suspicion: str = "") -> Restart:
        return Restart(reason, Memory(True, suspicion, files.state.urls))

    async def after_error(self, files: Files, error: Exception, *, may_restart: bool) -> None:
        """Raise Restart if the next start can deal with what has stopped the member."""
        directory, damage = self._directory, damage_in(error)
        if isinstance(error, Diverged):
            directory.seal(Seal(Cause.LOST_WRITES, str(error)))
        elif isinstance(damage, EntriesLost):
            directory.damaged.write_marker(str(damage))  # No check of the files can show that.
        elif damage is None:
            return
        if not may_restart:
            raise BootstrapError(f"{damage or error}. The next start checks the files again")
        if isinstance(damage, FilesGone):
            await self._wait_for_files(damage)
            raise self._restart(str(damage), files) from error
        raise self._restart(str(damage or error), files, str(damage or "")) from error

    async def _wait_for_files(self, gone: FilesGone) -> None:
        """The operator is probably putting other files there, so create nothing in the meantime."""
        directory, deadline = self._directory, self._now() + DELETED_SECONDS
        text = gone_advice(gone.path, "was moved away") if gone.was_moved else ""
        while not directory.notice_changes() or (
            not directory.opener.disk.exists(gone.path)
            and (gone.was_moved or self._now() < deadline)
        ):
            await self._report(Advice("its data directory", text))
            await asyncio.sleep(PROBE_SECONDS / 2)

    async def after_removal(self, files: Files, *, has_served: bool) -> None:
        """Raise Restart if the member has a place in the cluster, under another ID.

        As in etcd, it is an error to start as a removed member, but not to be removed.
        """
        files = files._replace(condition=Condition.REMOVED)
        await self._ask(files)
        decision = decide(self.flags, files, self.survey.heard)
        if decision.action is Action.EXIT:
            refusal = await self._refusal(files, decision)
            if not has_served:
                raise refusal
            log.warning(str(refusal))
            return
        finding = finding_of(self._config, files, decision)
        if decision.action is Action.SEAL:
            self._seal(decision)
        else:
            self._directory.damaged.write_marker(finding)
        raise self._restart(finding, files)


def _check_cluster(config: NodeConfig, own: State) -> None:
    """Raise BootstrapError if the files list none of the members that the program has named.

    The `--initial-*` flags would be ignored, and the program would use a cluster that it does not
    mean, or wait for one forever. Members that keep their names may all have moved.
    """
    listed = config.initial_cluster
    if config.has_initial_cluster:
        others = {name: urls for name, urls in listed.items() if name != config.name} or listed
        has_name = any(each.name in others for each in own.members)
        fits = has_name or any(map(own.member_at, others.values()))
    else:
        fits = config.listen_peer_urls not in ((), (NO_PEER_URL,))
    if len(own.members) > 1 and not fits:
        members = ", ".join(f"{each.name} at {','.join(each.peerURLs)}" for each in own.members)
        raise BootstrapError(
            f"{config.data_dir} belongs to another cluster ({members}). Give those names in"
            " `peers`, or use another directory. To continue with this data alone, pass"
            " force_new_cluster=True once"
        )


def _denied(config: NodeConfig, error: PermissionError) -> str:
    """The error names the first file that was looked for, which may not even exist."""
    path = os.path.abspath(error.filename or config.data_dir)
    while not os.path.lexists(path):
        path = os.path.dirname(path)
    return (
        f"{path}: {error.strerror}. It belongs to user {os.lstat(path).st_uid}, and this process"
        f" runs as user {os.geteuid()}. Run it as the owner, or change the owner. Under kubeadm,"
        " use the image that is built with --target kubeadm"
    )
