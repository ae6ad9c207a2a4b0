"""One start of a member: decides who it is, prepares its data directory accordingly, and runs.

    examine the files ──► decide ── open, found or join ──► run ── damage ──► restart
           ▲                 │ wait, be replaced, restore, or adopt etcd's files
           └── ask the peers ┘

The rules are in `node.membership.decision`; this module only carries them out. The restart gives a
repair a process without the threads, locks and memory maps of the old data.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from tempfile import TemporaryDirectory

import msgspec

from esker.node.config.settings import NodeConfig
from esker.node.config.validate import bootstrap_errors
from esker.node.files.bootstrap import BootstrapError, Directories, MemberIdentity
from esker.node.files.restore import RestoreError
from esker.node.files.verification import salvageable_database
from esker.node.member.build import Builder
from esker.node.member.data_directory import DataDirectory, identity_in
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Memory, Restart, SeenFiles, Shutdown
from esker.node.member.waiting import Waiting
from esker.node.membership.advice import Advice, advise, finding_of
from esker.node.membership.by_spec import (
    decide_by_spec,
    heed_fence,
    heed_pod,
    heed_progress,
    heed_roster,
    heed_voters,
    recovery_name,
    withdrawn_restores,
)
from esker.node.membership.decision import Action, Decision, Reason, decide
from esker.node.membership.facts import Condition, Directory, Flags, Heard
from esker.node.membership.peers import Description
from esker.node.membership.spec import SpecSource, Voters, fence_name
from esker.node.membership.survey import Survey
from esker.node.net.auto_tls import with_auto_tls
from esker.node.storage.damage import damage_in, salvage_advice
from esker.node.storage.divergence import GAVE_WAY, record_divergence, record_lost_writes
from esker.node.storage.file_guard import FilesGone
from esker.node.storage.recovery import Record
from esker.raft.core.errors import EntriesLost
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.repair")

POLL_SECONDS = 0.5
_EARLY_POLL_SECONDS, _EARLY_SECONDS = 0.05, 2.0
"""The members of a new cluster usually start together, and should find each other quickly."""
DELETED_SECONDS = 5.0
"""How long an operator who has deleted the data directory gets to put another in its place."""
RETRY_SECONDS = 10.0
"""The pause after a restore has failed. Each attempt may read the whole backup."""
_UNCONFIRMED = "The recovery goes ahead once that is readable again. To cancel it, remove its key"


async def run_member(
    config: NodeConfig,
    seams: Seams,
    shutdown: Shutdown,
    *,
    opened: Callable[[RunningMember], None],
    serving: Callable[[], None] = lambda: None,
    stopped: Callable[[], None] = lambda: None,
    memory: Memory | None = None,
) -> None:
    """Run a member until `shutdown`. Call `opened` before it joins Raft, `serving` once it accepts
    clients, and `stopped` once it has closed its files. `memory` comes from a `Restart`.

    Raises Restart, BootstrapError or Diverged with advice, or whatever stopped the member.
    """
    memory = memory or Memory()
    if memory.files is SeenFiles.PRESENT and (config.auto_tls or config.peer_auto_tls):
        await _wait_for_certificates(config, seams)
    config = with_auto_tls(config)
    source = SpecSource(config, memory.fence) if config.cluster_spec else None
    if source is not None:
        config = await _with_spec(config, source)
    life = _Lifecycle(config, seams, shutdown, memory, source)
    try:
        member = await life.start()
        opened(member)
        try:
            await member.run(serving)
        except Exception as error:
            stopped()
            if isinstance(error, Restart) and shutdown.is_requested:
                return
            await life.after_error(member, error)
            raise
        if member.was_removed:
            stopped()
            await life.after_removal(member)
    except Restart as restart:
        restart.memory = life.complete(restart.memory)
        raise
    finally:
        await life.end()


async def _wait_for_certificates(config: NodeConfig, seams: Seams) -> None:
    """Generating them anew would recreate a data directory that was moved, and block its return.

    Meanwhile, temporary ones let the member respond to probes.
    """
    if seams.disk.exists(config.data_dir):
        return
    decision = Decision(Action.WAIT, Reason.TAKEN)
    advice = advise(config, Directory(Condition.TAKEN), decision, Heard(), {})
    async with AsyncExitStack() as stack:
        waiting = None
        try:
            temporary = replace(config, data_dir=stack.enter_context(TemporaryDirectory()))
            waiting = Waiting(with_auto_tls(temporary), seams.waiting_port)
            stack.push_async_callback(waiting.end)
        except OSError as error:  # After an exit, the next start would found an empty cluster.
            log.warning(f"waiting with closed ports. {advice.text}", extra={"reason": str(error)})
        while not seams.disk.exists(config.data_dir):
            if waiting is not None:
                await waiting.report(advice.state, advice.text)
            await asyncio.sleep(POLL_SECONDS)


async def _with_spec(config: NodeConfig, source: SpecSource) -> NodeConfig:
    """The members in the spec take the place of --initial-cluster, which is the fallback.

    Only a member with that flag may start a new cluster. A spec of new machines looks the same
    whether it describes a new cluster or has merely dropped the old members too early.
    """
    await source.refresh()
    if source.spec is None:
        if config.has_initial_cluster:
            return config
        raise BootstrapError("--cluster-spec is unusable, and there is no --initial-cluster either")
    if not config.has_initial_cluster:
        config = replace(config, initial_cluster_state="existing")
    return replace(config, initial_cluster=source.spec.members, has_initial_cluster=True)


class _Lifecycle:
    """The steps of `run_member`. `_spec` is the cluster spec as of this start."""

    def __init__(
        self,
        config: NodeConfig,
        seams: Seams,
        shutdown: Shutdown,
        memory: Memory,
        source: SpecSource | None,
    ) -> None:
        self._config = config
        self._seams = seams
        self._shutdown = shutdown
        self._memory = memory
        self._source, self._spec = source, source.spec if source else None
        recovery = self._spec.recovery if self._spec else None
        self._builder = builder = Builder(config, seams, shutdown, source)
        self._files = DataDirectory(config, seams, builder, memory, recovery)
        self._waiting = Waiting(config, seams.waiting_port)
        self._warnings = ThrottledWarnings(log, asyncio.get_running_loop().time)
        self._first_cluster: Description | None = None
        self._survey = Survey(
            Flags.of(config),
            builder.discovery,
            seams.same_addresses,
            process=builder.process,
            new_id=seams.jitter((1 << 64) - 1) + 1,
            former=memory.former,
        )

    # -- starting

    async def start(self) -> RunningMember:
        """Wait until this member knows who it is, and build it. Raises as `run_member` does."""
        files = self._files
        # Listening also catches a wrong address in time. The first start persists every member's
        # peer URLs, so fixing the flag afterwards would have no effect.
        async with self._survey.listening(self._config.listen_peer_urls):
            try:
                await files.examine()
            except PermissionError as error:
                raise BootstrapError(_denied(self._config, error)) from error
            decision, heard = await self._wait()
        if decision.action is Action.EXIT:
            raise await self._exit(files.found, decision, heard)
        if self._source is not None:
            files.end_recovery()
        if decision.action is Action.OPEN:
            if decision.reason in (Reason.OUTGROWN, Reason.BEHIND):
                advice = self._advise(files.found, decision, heard)
                log.warning(f"this member cannot lead until it has caught up. {advice.text}")
            loaded = await files.open(force=self._config.force_new_cluster)
        elif decision.action is Action.FORCE:
            record = _record_after(decision, files.found, heard, self._fence())
            loaded = await files.open(force=True, requests=record.requests)
            files.record_recovery(record)
        elif decision.action is Action.FOUND:
            if self._has_lost_cluster(decision):
                log.warning("no member has any data left; starting a new, empty cluster")
            # A founder without the API may know of no fence, and would be fenced out later.
            fence = decision.cluster.state.fence if decision.cluster else self._fence()
            if fence:
                files.record(Record(fence=fence))
            loaded = await files.create(None, decision.floor)
        else:
            loaded = await files.create(self._prepare_join(decision), decision.floor)
        return self._builder.assemble(
            loaded, self._survey.flags, heard, self._waiting, self._alert, floor=decision.floor
        )

    def _decide(self, heard: Heard) -> Decision:
        config, found = self._config, self._files.found
        # These flags were not validated if there was a directory, but it has turned out empty.
        if found.is_empty and (errors := list(bootstrap_errors(config))):
            raise BootstrapError(f"{config.data_dir} has no data, and {'; '.join(errors)}")
        if self._source is None:
            decision = decide(self._survey.flags, found, heard)
        else:
            decision = decide_by_spec(self._survey.flags, self._spec, found, heard)
            decision = heed_fence(self._source.fence, found, heard, decision)
            decision = heed_roster(self._source.roster, self._survey.flags, decision)
            if decision.reason is Reason.NEW and self._source.is_cut_off:
                decision = Decision(Action.WAIT, Reason.CUT_OFF)
            if self._source.spec is None:
                decision = heed_pod(self._source.voters_file.voters.fence, found, heard, decision)
            for voters in self._source.known_voters():
                decision = heed_voters(voters, found, heard, decision)
            for voters in (self._source.voters, self._source.voters_file.voters):
                decision = heed_progress(voters, found, heard, decision)
        self._survey.announce(found, decision)
        return decision

    async def _wait(self) -> tuple[Decision, Heard]:
        files, has_offered = self._files, False
        while True:
            await self._follow_spec()
            heard = await self._survey.ask(files.found)
            self._first_cluster = self._first_cluster or heard.former
            if self._source is not None:
                files.record_withdrawals(withdrawn_restores(files.found, heard))
            if files.is_changing():
                self._survey.withdraw()
                await self._waiting.report("its files to stop changing", "")
                self._survey.reset_clock()
                await files.examine_when_settled()
                await asyncio.sleep(_EARLY_POLL_SECONDS)
                continue
            decision = self._decide(heard)
            if decision.reason is Reason.OUTGROWN and decision.cluster:
                await self._note_voters(decision.cluster.state)
            if decision.action is Action.ADOPT:
                await self._work_on("the conversion of etcd's data", files.adopt(decision))
                continue
            if decision.action in (Action.FORCE, Action.RESTORE) and not await self._is_confirmed():
                await self._waiting.report("its cluster spec", _UNCONFIRMED)
                await asyncio.sleep(POLL_SECONDS)
                continue
            if keys := self._fence_updates(decision, heard):
                await self._write_fence(keys)
                continue
            if decision.action is Action.RESTORE:
                await self._work_on("a restore", self._restore(decision, heard))
                continue
            if decision.action not in (Action.WAIT, Action.REPLACE):
                return decision, heard
            if decision.action is Action.REPLACE and decision.seat and not has_offered:
                has_offered, finding = True, finding_of(self._config, files.found, decision)
                log.warning("asking the cluster to replace this member", extra={"reason": finding})
            advice = self._advise(files.found, decision, heard)
            await self._waiting.report(advice.state, advice.text, partial(self._salvage, advice))
            is_early = heard.seconds < _EARLY_SECONDS
            await asyncio.sleep(_EARLY_POLL_SECONDS if is_early else POLL_SECONDS)
            await files.recheck()

    async def _follow_spec(self) -> None:
        """Raise Restart if the cluster spec has changed, because everything may depend on it.

        That waits while the data directory is gone, because it may hold the certificates.
        """
        if self._source is not None:
            await self._source.poll()
            if self._source.spec != self._spec and not self._files.is_taken():
                raise Restart("the cluster spec has changed", self._memory)

    async def _is_confirmed(self) -> bool:
        """Whether the spec and the fence are unchanged. The request may have been withdrawn."""
        assert self._source is not None
        before = self._spec, self._source.fence, self._source.roster
        await self._source.refresh()
        return (self._source.current, self._source.fence, self._source.roster) == before

    async def _note_voters(self, peer: Description) -> None:
        """Keep what only `peer` knows, or these old files would serve as soon as it is down."""
        assert self._source is not None
        file = self._source.voters_file
        if file.path and (file.voters.origin != peer.origin or file.voters.index < peer.index):
            await file.update(Voters.of(peer, removed=len(self._files.found.removed)))

    def _fence(self) -> str:
        """What a cluster that starts now must record, so that the fence lets it run."""
        return self._source.fence if self._source else ""

    def _starts_cluster(self, decision: Decision) -> bool:
        """A restore is staged first, so that one which fails can simply be withdrawn."""
        found = self._files.found
        if decision.action is Action.RESTORE:
            return self._files.is_staged
        if decision.action is Action.OPEN:  # Only if it was restored by hand.
            return found.condition is Condition.RESTORED and found.has_lost_record
        return decision.action is Action.FORCE or decision.reason is Reason.NEW

    def _fence_updates(self, decision: Decision, heard: Heard) -> dict[str, str]:
        """The keys that must be written to the fence before `decision` is carried out."""
        if not fence_name(self._config.cluster_spec) or not self._starts_cluster(decision):
            return {}
        assert self._source is not None
        keys = self._source.roster_update()
        if decision.recovery and (name := recovery_name(decision.recovery, heard)) != self._fence():
            keys["recovery"] = name
        return keys

    async def _write_fence(self, keys: dict[str, str]) -> None:
        assert self._source is not None
        try:
            await self._source.write_fence(keys)
        except (OSError, ValueError) as error:
            advice = (
                f"This member must write the ConfigMap {fence_name(self._config.cluster_spec)}"
                " before it starts a cluster. Check that it can reach the API, and that its role"
                f" and the namespace's quota and policies let it create and patch that: {error}"
            )
            await self._waiting.report("the Kubernetes API", advice)
            await asyncio.sleep(POLL_SECONDS)

    async def _work_on(self, state: str, work: Coroutine[None, None, None]) -> None:
        """Take a long step. Keep reporting meanwhile, so that probes get a response."""
        step = asyncio.create_task(work)
        try:
            while not step.done():
                await self._waiting.report(state, "")
                await self._follow_spec()
                await asyncio.wait([step], timeout=POLL_SECONDS)
        finally:
            step.cancel()
        step.result()

    async def _restore(self, decision: Decision, heard: Heard) -> None:
        assert decision.recovery is not None
        files = self._files
        revision = max([files.found.state.revision, *(r.state.revision for r in heard.reports)])
        record = _record_after(decision, files.found, heard, self._fence())
        try:
            await files.restore(decision.recovery, record, revision)
        except RestoreError as error:
            self._warnings.warn(
                "cannot restore; trying again. No data has changed, and the members wait until the"
                f" restore in the cluster spec is corrected or removed: {error}"
            )
            await asyncio.sleep(RETRY_SECONDS)

    def _has_lost_cluster(self, founding: Decision) -> bool:
        """Whether this member has belonged to another cluster than the one that it founds, alone or
        after a peer that was quicker. Unlike in `is_same_cluster`, one without an origin is new.
        """
        old, new = self._first_cluster, founding.cluster
        return old is not None and (new is None or old.origin not in (0, new.state.origin))

    def _prepare_join(self, decision: Decision) -> MemberIdentity:
        assert decision.cluster is not None
        files, own = self._files, identity_in(decision)
        has_quorum = decision.reason is Reason.REPLACED or decision.cluster.has_leader
        files.set_aside(finding_of(self._config, files.found, decision), has_quorum=has_quorum)
        state = decision.cluster.state
        files.record(Record(tuple(state.recoveries), tuple(state.replaced), state.fence))
        log.info(
            "joining", extra={"cluster": f"{own.cluster_id:x}", "member": f"{own.member_id:x}"}
        )
        return own

    # -- stopping

    def _advise(self, directory: Directory, decision: Decision, heard: Heard) -> Advice:
        return advise(self._config, directory, decision, heard, self._builder.discovery.failures)

    def _salvage(self, advice: Advice) -> str:
        return f" {salvage_advice(self._config)}" if advice.salvage else ""

    async def _exit(self, directory: Directory, decision: Decision, heard: Heard) -> Exception:
        advice = self._advise(directory, decision, heard)
        if decision.reason is Reason.CONFLICT:
            is_damaged = directory.condition is Condition.DAMAGED
            has_database = bool(directory.state.index)
            if has_database and is_damaged:  # Perhaps only its cluster tables were readable.
                backend = Directories.of(self._config).backend
                has_database = bool(await asyncio.to_thread(salvageable_database, backend))
            # A member that was only told of its removal can be forced at its next start.
            can_survive = not is_damaged and directory.lists_itself
            return record_lost_writes(
                self._seams.disk,
                self._config,
                advice.text,
                has_database=has_database,
                can_survive=can_survive,
            )
        if not self._config.force_new_cluster:  # With the flag, it exits before it forces anything.
            self._keep_down(decision, advice.text)
        return BootstrapError(advice.text + await asyncio.to_thread(self._salvage, advice))

    def _alert(self, directory: Directory, decision: Decision) -> None:
        """Act on what the running member has heard."""
        if self._shutdown.error is not None:
            return
        if decision.action is Action.OPEN:
            self._warnings.warn(self._advise(directory, decision, Heard()).text)
            return
        if not decision.gives_way and decision.reason is not Reason.DUPLICATE:
            self._shutdown.fail(Restart("it has learned that these files may not be its own"))
            return
        text = self._advise(directory, decision, Heard()).text
        self._keep_down(decision, text)
        self._shutdown.fail(BootstrapError(text))

    def _keep_down(self, decision: Decision, text: str) -> None:
        """A cluster that has given way must not return when the other one is silent for a while."""
        if decision.gives_way:
            record_divergence(self._seams.disk, self._config, f"{GAVE_WAY} {text}")

    async def after_error(self, member: RunningMember, error: Exception) -> None:
        """Raise Restart if that can repair what has stopped the member, or advice if it cannot."""
        damage = damage_in(error)
        if damage is None:
            return
        self._files.seen_files = SeenFiles.LOST
        former = member.lookout.directory().state
        is_alone = len(former.members) == 1
        may_repair = self._survey.flags.may_repair and not is_alone
        is_restarting = not self._shutdown.is_requested
        if isinstance(damage, FilesGone) and (damage.was_moved or may_repair) and is_restarting:
            await self._wait_for_files(damage, is_alone=is_alone)
            if is_alone:  # Nobody could tell it that the new files are older.
                raise BootstrapError(
                    f"{damage}. Start it again to use what is there now"
                ) from damage
            raise Restart(str(damage), Memory(former=former)) from damage
        if isinstance(damage, EntriesLost):
            self._files.mark_forgetful(str(damage))
        if not may_repair:
            decision = Decision(Action.EXIT, Reason.NO_PEERS if is_alone else Reason.NO_REPAIR)
            directory = Directory(Condition.DAMAGED, finding=str(damage))
            raise await self._exit(directory, decision, Heard()) from damage
        if not is_restarting:
            raise BootstrapError(f"{damage}. The next start checks the files again") from damage
        raise Restart(str(damage), Memory(str(damage), former)) from damage

    async def _wait_for_files(self, gone: FilesGone, *, is_alone: bool) -> None:
        """The operator is probably putting other files there, so create nothing in the meantime."""
        now, files = asyncio.get_running_loop().time, self._files
        deadline = now() + DELETED_SECONDS
        advice = f"{gone}. Move it back, or put a restored directory in its place"
        if is_alone:
            advice += ", and restart this member"
        else:
            advice += f". For a fresh copy from the cluster, run `{gone.recreate_command}`"
        while not files.has_settled() or (
            not self._seams.disk.exists(gone.path) and (gone.was_moved or now() < deadline)
        ):
            await self._waiting.report("its data directory", advice if gone.was_moved else "")
            await asyncio.sleep(POLL_SECONDS / 2)

    async def after_removal(self, member: RunningMember) -> None:
        """Raise Restart if the files are an older copy, whose member was replaced long ago.

        As in etcd, it is an error to start as a removed member, but not to be removed.
        """
        directory = member.lookout.directory()._replace(condition=Condition.REMOVED)
        heard = await self._survey.ask(directory)
        decision = decide(self._survey.flags, directory, heard)
        if decision.action is Action.REPLACE and decision.seat is not None:
            finding = (
                f"{self._config.data_dir} is an older copy: it belongs to member"
                f" {directory.state.member:x}, which member {decision.seat.ID:x} has replaced"
            )
            self._files.mark_forgetful(finding)
            raise Restart(finding)
        if decision.reason is Reason.CONFLICT or not member.parts.replica.leader_changes:
            raise await self._exit(directory, decision, heard)
        log.warning(self._advise(directory, decision, heard).text)

    def complete(self, memory: Memory) -> Memory:
        """Add what every restart takes along, whatever its reason."""
        fence = self._source.keys if self._source else None
        return msgspec.structs.replace(memory, fence=fence, files=self._files.seen_files)

    async def end(self) -> None:
        await self._waiting.end()
        self._files.close()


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


def _record_after(decision: Decision, directory: Directory, heard: Heard, fence: str) -> Record:
    """The earlier requests stay on record, so that rolling the spec back does not repeat them."""
    assert decision.recovery is not None
    states = (directory.state, *(report.state for report in heard.reports))
    request = decision.recovery.request
    requests = {request}.union(*(state.recoveries for state in states))
    stopped = (state for state in states if state.awaits == request and not state.is_damaged)
    replaced = {directory.origin}  # Only the WAL may have it.
    for state in (directory.state, *stopped):
        replaced |= {state.origin, *state.replaced}
    return Record(tuple(sorted(requests)), tuple(sorted(replaced - {0})), fence)
