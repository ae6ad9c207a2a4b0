"""The steps of a rehearsal. A failure ends those that depend on it."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import NamedTuple

from esker.client import BlockingClient, Compacted, Error, FutureRevision, UnsupportedForLearner
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import BootstrapError, Directories
from esker.node.files.etcd_files.directory import DATABASE, EtcdDirectory
from esker.node.files.etcd_files.wal import segments_in
from esker.node.net.auto_tls import with_auto_tls
from esker.node.runtime.failpoint import ignore
from esker.node.runtime.logs import reason
from esker.node.storage.adoption import V2_WARNING, Adoption, space_needed, way_back
from esker.objects.units import human_bytes
from esker.raft.wal.disk import OsDisk
from esker.rehearsal import peers, trial
from esker.rehearsal.live import CannotRehearse, Hash, LiveMember, digest_of_keys, read_hash
from esker.rehearsal.verdicts import FAILED, NOTE, OK, WARNING, Verdict, on_certificates, on_flags
from esker.snapshots.reporter import Reporter

ATTEMPTS = 3
"""A copy is spoiled if it catches etcd in the middle of a write, or overlaps a compaction."""
NETWORK_BYTES_PER_SECOND = 100e6
MEETING_SECONDS = 1.5
"""How long the members take to find each other, and to elect a leader."""


class Forecast(NamedTuple):
    """`pause` is in seconds, and counts from when all members are switched at once."""

    pause: float
    database_bytes: int
    way_back: list[str]


class _Trial(NamedTuple):
    """`expected` is the hash that etcd's members must have. It is the copy's `own`, unless the
    conversion changes that, and the keys have been compared instead.
    """

    found: EtcdDirectory
    live: Hash
    own: Hash
    expected: int
    convert_seconds: float
    start_seconds: float


class Rehearsal:
    """`scratch` is an empty, private directory. `forecast` is set once the copy has served."""

    def __init__(
        self, config: NodeConfig, scratch: str, reporter: Reporter, *, may_drop_v2_keys: bool
    ) -> None:
        self._may_drop_v2_keys = may_drop_v2_keys
        self.forecast: Forecast | None = None
        self._config, self._scratch, self._reporter = config, scratch, reporter
        self._paths = Directories.of(config)
        self._copy = replace(config, data_dir=os.path.join(scratch, "copy"), wal_dir="")

    def run(self, client: BlockingClient) -> Iterator[Verdict]:
        """Raises CannotRehearse, ToolError, OSError and the client's errors."""
        yield from on_flags(self._config)
        if not (yield from self._check_directory()):
            return
        live = LiveMember(self._config, client)
        # Any self-signed certificates are generated in the scratch directory.
        secured = with_auto_tls(replace(self._copy, data_dir=self._scratch))
        self._copy = replace(secured, data_dir=self._copy.data_dir)
        if not (yield from self._check_certificates(live)):
            return
        try:
            done = self._try_until_conclusive(live)
        except BootstrapError as error:
            yield Verdict("data", FAILED, self._with_real_paths(str(error), live))
            return
        except UnsupportedForLearner:  # etcd 3.4 gives no snapshot of one.
            yield Verdict("data", WARNING, "a learner's is not checked. Rehearse on the voters too")
            return
        found, size = done.found, trial.database_bytes(self._copy)
        detail = f"a copy of etcd {live.status.version}'s files was converted, and has served"
        yield Verdict("data", OK, detail)
        if found.has_v2_keys and self._may_drop_v2_keys:
            yield Verdict("data", WARNING, V2_WARNING)
        elif found.has_v2_keys:
            advice = "Move them to the v3 API. Once nothing needs them, add --drop-v2-keys here"
            yield Verdict("data", FAILED, f"{V2_WARNING}. {advice}")
        yield from self._compare_hashes(live, done)
        yield from self._check_members(found)
        voters = [each for each in found.members if not each.isLearner]
        pause = done.convert_seconds + done.start_seconds
        if len(voters) > 1:  # The rest of a quorum receives the database, and starts on it.
            sent = size * (len(voters) // 2)
            pause += sent / NETWORK_BYTES_PER_SECOND + done.start_seconds + MEETING_SECONDS
        self.forecast = Forecast(pause, size, way_back(self._config, found, voters))

    def _check_directory(self) -> Generator[Verdict, None, bool]:
        """Check the real directory before the copy takes space, perhaps from the same disk."""
        data_dir, database = self._config.data_dir, os.path.join(self._paths.snap, DATABASE)
        adoption = Adoption(self._config, OsDisk(), ignore)
        os.listdir(data_dir)  # Without the permission, it would look empty.
        try:
            if not adoption.is_needed():
                raise CannotRehearse(f"{data_dir} has no files of etcd. Check --data-dir")
            adoption.check_directory()
        except BootstrapError as error:
            yield Verdict("disk", FAILED, str(error))
            return False
        needed, free = space_needed(os.path.getsize(database)), shutil.disk_usage(data_dir).free
        detail = (
            f"the switch needs {human_bytes(needed)} in {data_dir}, which has {human_bytes(free)}"
        )
        yield Verdict("disk", OK, detail)
        if (owner := os.stat(database).st_uid) != os.geteuid():
            detail = (
                f"etcd's files belong to user {owner}. Rehearse as that user to check its access"
            )
            yield Verdict("disk", WARNING, detail)
        return True

    def _check_certificates(self, live: LiveMember) -> Generator[Verdict, None, bool]:
        try:
            expiry = peers.check_certificates(self._copy, live.member.peerURLs)
        except OSError as error:
            yield Verdict("certificates", FAILED, reason(error))
            return False
        yield from on_certificates(self._config, expiry)
        return True

    def _try_until_conclusive(self, live: LiveMember) -> _Trial:
        """Raises BootstrapError once two copies in a row have been rejected for the same reason."""
        rejection = ""
        for _ in range(ATTEMPTS):
            try:
                done = self._try(live)
            except BootstrapError as error:
                if str(error) == rejection:
                    raise
                rejection = str(error)
            except (Compacted, FutureRevision):
                continue
            else:
                if done.own.is_comparable(done.live):
                    return done
        raise CannotRehearse(
            "a write or a compaction has spoiled every copy. Try again when etcd is less busy"
            + (f" ({self._with_real_paths(rejection, live)})" if rejection else "")
        )

    def _try(self, live: LiveMember) -> _Trial:
        shutil.rmtree(self._copy.data_dir, ignore_errors=True)
        self._require_scratch_space(live)
        theirs = live.copy(Directories.of(self._copy), self._reporter)
        began = time.monotonic()
        found = trial.adopt(self._copy, self._reporter)
        converted = time.monotonic()
        if found.member != live.member.ID:
            raise CannotRehearse(f"{self._config.data_dir} does not belong to {live.member.name}")
        settings = live.client.settings
        is_tls = settings.address_of(live.client.endpoints[0]).is_tls
        with trial.running(self._copy, settings, is_tls=is_tls) as client:
            started = time.monotonic()
            try:
                own = read_hash(client, theirs)
            except (Compacted, FutureRevision):
                raise
            except Error as error:
                raise BootstrapError(
                    f"etcd serves this client, but esker does not: {error}"
                ) from error
            expected = own.value
            if own.value != theirs.value and trial.was_bumped(self._copy):
                sides = live.client_of(live.voter), client
                if len({digest_of_keys(each, own.revision) for each in sides}) == 1:
                    expected = theirs.value
        return _Trial(found, theirs, own, expected, converted - began, started - converted)

    def _require_scratch_space(self, live: LiveMember) -> None:
        """The scratch directory may share etcd's disk, which must not fill up."""
        wal = sum(map(os.path.getsize, segments_in(live.wal_dir)))
        needed = wal + live.status.dbSize + space_needed(live.status.dbSize)
        if (free := shutil.disk_usage(self._scratch).free) < needed:
            raise CannotRehearse(
                f"the copy needs {human_bytes(needed)} in {os.path.dirname(self._scratch)}, which"
                f" has {human_bytes(free)}. Set TMPDIR to a directory with more room"
            )

    def _with_real_paths(self, text: str, live: LiveMember) -> str:
        text = text.replace(Directories.of(self._copy).wal, live.wal_dir)
        return text.replace(self._copy.data_dir, self._config.data_dir)

    def _compare_hashes(self, live: LiveMember, done: _Trial) -> Iterator[Verdict]:
        """Any member's data may become the cluster's, so all must agree."""
        own = done.own
        equal: list[str] = []
        different: list[str] = []
        for member in (each for each in live.members if each.name and not each.isLearner):
            try:
                is_known = live.member.ID == member.ID
                theirs = done.live if is_known else read_hash(live.client_of(member), own)
                if not theirs.is_comparable(own):
                    raise Error("it has compacted meanwhile")
            except Error as error:
                yield Verdict("hash", WARNING, f"{member.name} was not compared: {error}")
            else:
                (equal if theirs.value == done.expected else different).append(member.name)
        found = f"the copy has {own.value} at revision {own.revision}"
        if different or done.expected != done.live.value:
            detail = (
                f"{found}, which differs from etcd's on {', '.join(sorted(different))}."
                " Do not switch. If etcd's members differ from each other, replace the damaged one"
            )
            yield Verdict("hash", FAILED, detail)
        elif own.value != done.expected:
            names = ", ".join(sorted(equal))
            yield Verdict(
                "hash", OK, f"etcd's is the same on {names}, and the copy has the same keys"
            )
            why = "etcd was restored with --bump-revision, which leaves a row that esker drops"
            yield Verdict("hash", NOTE, f"the hash will change, because {why}; {found}")
        else:
            yield Verdict("hash", OK, f"{found}, like etcd on {', '.join(sorted(equal))}")

    def _check_members(self, found: EtcdDirectory) -> Iterator[Verdict]:
        problems = list(peers.obstacles(self._copy, found))
        yield from (Verdict("members", FAILED, problem) for problem in problems)
        if not problems and len(found.members) > 1:
            yield Verdict("members", OK, "esker reaches all that the switch needs")
