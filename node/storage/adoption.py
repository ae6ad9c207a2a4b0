"""Replaces etcd's files in a data directory with esker's, and keeps the former.

Whether and when is up to `node.identity.decide`. The new files are complete before any of
etcd's is moved:

    prepare   build adopting/member                  after a crash, it is built again
    commit    member          -> adopting/etcd       after a crash from here on, `finish` runs
    finish    adopting/member -> member
              adopting/etcd   -> member.etcd

--wal-dir may be another file system, so it has its own `adopting-wal`, which becomes `wal.etcd`.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from shlex import join, quote
from typing import Protocol

from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.files import SPARE_BYTES
from esker.mvcc.store import Store
from esker.node.apply.applier import restored_applier
from esker.node.apply.schema import CLUSTER, MEMBERS, TABLES
from esker.node.config.settings import ADOPTING, NodeConfig
from esker.node.files.bootstrap import (
    CHECK_VOLUMES,
    BootstrapError,
    Directories,
    MemberIdentity,
    make_directory,
)
from esker.node.files.etcd_files.convert import Advance, ConversionError, to_esker
from esker.node.files.etcd_files.directory import DATABASE, EtcdDirectory, read_directory
from esker.node.files.etcd_files.wal import SEGMENT_NAME, is_etcd_segment, segments_in
from esker.node.files.restore import first_generation
from esker.node.runtime.failpoint import Hit, ignore
from esker.node.storage.damage import WAL_BYTES, read_note, write_note
from esker.objects.units import human_bytes
from esker.protocol.messages import Member
from esker.raft.core.ready import HardState
from esker.raft.core.types import Snapshot
from esker.raft.wal.disk import Disk
from esker.raft.wal.wal import Wal

log = logging.getLogger("esker.adoption")

_NOTE = os.path.join(DATABASE, "README")
"""Says how to go back. A directory in place of the database also keeps etcd from starting, which
would erase a --wal-dir that has none of its segments.
"""
_UNTOUCHED = "etcd's files are untouched"
V2_WARNING = "etcd's v2 API has been used here, and its keys will NOT be adopted"


class EtcdFiles(Protocol):
    """What a starting member needs of `Adoption`."""

    def is_needed(self) -> bool: ...

    def read(self) -> EtcdDirectory: ...

    def prepare_conversion(
        self, found: EtcdDirectory, term: int, origin: int, advance: Advance
    ) -> None: ...

    def prepare_join(
        self, found: EtcdDirectory, identity: MemberIdentity, members: Sequence[Member]
    ) -> None: ...

    def commit(self) -> None: ...

    def finish(self) -> None: ...

    def close(self) -> None: ...


class Adoption:
    """etcd's files in one data directory. Methods block, and raise BootstrapError or OSError.

    From `read` to `close`, it holds etcd's lock on the database, so that etcd cannot run there.
    """

    def __init__(self, config: NodeConfig, disk: Disk, hit: Hit) -> None:
        self._config, self._disk, self._hit = config, disk, hit
        self._paths = paths = Directories.of(config)
        self._database = os.path.join(paths.snap, DATABASE)
        self._etcd_wal = config.wal_dir or paths.wal
        self._stage = os.path.join(config.data_dir, ADOPTING)
        if paths.has_separate_wal:
            self._wal_stage = os.path.join(config.wal_dir, f"{ADOPTING}-wal")
            self._staged = Directories.under(self._stage, self._wal_stage)
        else:
            self._wal_stage = ""
            self._staged = Directories.under(self._stage, _inner_wal_dir(config, self._stage))
        self._committed = os.path.join(self._stage, "etcd")
        self._locks = ExitStack()

    # -- what the directory holds

    def is_needed(self) -> bool:
        """Whether there is etcd's database or its WAL. The other may be on a late volume."""
        disk, paths = self._disk, self._paths
        if disk.exists(self._database) and not os.path.isdir(self._database):
            if disk.exists(paths.backend):
                move = _move(self._database, _kept(self._database))
                raise BootstrapError(
                    f"{paths.member} has both etcd's database and esker's. If etcd was started here"
                    f" by mistake, run `{move}`. If this is a restore, move the whole directory"
                    " away, and restore again"
                )
            return True
        if disk.exists(paths.backend) or not disk.exists(self._etcd_wal):
            return False
        names = [name for name in disk.list(self._etcd_wal) if SEGMENT_NAME.fullmatch(name)]
        return bool(names) and is_etcd_segment(disk.read(os.path.join(self._etcd_wal, names[0])))

    def read(self) -> EtcdDirectory:
        """Read etcd's files, and check everything that is quick to check."""
        with self._explaining_damage():
            self._lock()
            self._discard_stage()
            self.check_directory()
            found = read_directory(self._paths.snap, self._etcd_wal)
        if found.is_accused and len(found.members) > 1 and not self._config.force_new_cluster:
            raise BootstrapError(
                "etcd has raised the CORRUPT alarm for this member, whose data might be copied to"
                f" all others. {_UNTOUCHED}. Resolve the alarm under etcd first"
            )
        # This may be a database that etcd has received, and that is larger than `db`.
        self._require_space(self._config.data_dir, space_needed(os.path.getsize(found.database)))
        if found.has_v2_keys:
            log.warning(V2_WARNING)
        return found

    def check_directory(self) -> None:
        """The checks that hold while etcd is running too, and that change nothing."""
        data_dir = self._config.data_dir
        self._require_no_new_member()
        with self._explaining_damage():
            self._require_database()
        self._require_movable()
        for path in filter(os.path.isdir, (data_dir, self._paths.member, self._etcd_wal)):
            if not os.access(path, os.W_OK):
                raise BootstrapError(
                    f"user {os.geteuid()} cannot write to {path}. {_UNTOUCHED}. Run esker as the"
                    " user that etcd runs as, and let that user own the directory"
                )
        self._require_space(data_dir, space_needed(os.path.getsize(self._database)))
        if os.path.isdir(self._etcd_wal):
            self._require_space(self._etcd_wal, WAL_BYTES)

    def _require_database(self) -> None:
        if not os.path.isfile(self._database):
            raise ConversionError(
                f"{self._etcd_wal} has etcd's WAL, but {self._database} is missing"
            )

    def _lock(self) -> None:
        self._require_database()
        descriptor = os.open(self._database, os.O_RDONLY)
        self._locks.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise BootstrapError(f"etcd is running in {self._config.data_dir}. Stop it") from error

    def _require_movable(self) -> None:
        """The new files would be on another disk, and a mount would hide them after a reboot."""
        paths = self._paths
        for path in (paths.member, paths.snap, *(() if self._wal_stage else (self._etcd_wal,))):
            if os.path.islink(path) or os.path.ismount(path):
                raise BootstrapError(
                    f"{path} is a link or a mount point, so esker cannot replace it. {_UNTOUCHED}."
                    f" Mount that disk outside {paths.member}, and give its real path in --wal-dir"
                    " or --data-dir"
                )

    def _require_space(self, path: str, size: int) -> None:
        if (free := self._disk.free_bytes(path)) < size:
            raise BootstrapError(
                f"adopting etcd's data needs {human_bytes(size)} of free space in {path}, which has"
                f" {human_bytes(free)}. {_UNTOUCHED}. Make room, or defragment under etcd"
            )

    @contextmanager
    def _explaining_damage(self) -> Iterator[None]:
        try:
            yield
        except (ConversionError, MvccError) as error:
            raise BootstrapError(
                f"cannot adopt etcd's data: {error}. {_UNTOUCHED}. {CHECK_VOLUMES}. Otherwise start"
                " etcd again on all members, write a key, and stop it cleanly with SIGTERM. If this"
                " error remains, replace this member under etcd, or restore a snapshot"
            ) from error

    def close(self) -> None:
        self._locks.close()

    # -- prepare

    def prepare_conversion(
        self, found: EtcdDirectory, term: int, origin: int, advance: Advance
    ) -> None:
        """Build a member that has etcd's data, as of an entry of the new `term`."""
        token = self._config.initial_cluster_token
        voters = [each for each in found.members if not each.isLearner]
        if self._config.force_new_cluster:
            voters = [each for each in found.members if found.member == each.ID]
        with self._staging(found, voters), self._explaining_damage():
            with first_generation(self._staged.backend) as path:
                to_esker(found.database, path, advance, without=(CLUSTER, MEMBERS))
            self._hit("adopt.after_convert")
            first = self._complete_database(found, term, origin, os.path.getsize(path))
            self._hit("adopt.after_replay")
            identity = MemberIdentity(found.member, found.cluster, token, [])
            with closing(Wal.create(self._disk, self._staged.wal, identity.pack())) as wal:
                wal.append(HardState(term, 0, first.index), [], first, sync=True)

    def prepare_join(
        self, found: EtcdDirectory, identity: MemberIdentity, members: Sequence[Member]
    ) -> None:
        """Build an empty member, which will get a copy. `members` may be newer than its files."""
        with self._staging(found, [each for each in members if not each.isLearner]):
            Wal.create(self._disk, self._staged.wal, identity.pack()).close()

    @contextmanager
    def _staging(self, found: EtcdDirectory, voters: Sequence[Member]) -> Iterator[None]:
        self._discard_stage()
        try:
            note = os.path.join(self._staged.snap, _NOTE)
            for path in (self._staged.backend, *map(os.path.dirname, (note, self._staged.wal))):
                make_directory(self._disk, path)
            kept = (
                f"Adopted etcd's data directory. Its files are kept in {_kept(self._paths.member)}"
            )
            lines = [f"{kept}, and may be needed until all members serve."]
            write_note(self._disk, note, "\n".join(lines + way_back(self._config, found, voters)))
            self._hit("adopt.before_build")
            yield
        except BaseException:
            self._discard_stage()  # etcd may need the space.
            raise

    def _complete_database(
        self, found: EtcdDirectory, term: int, origin: int, size: int
    ) -> Snapshot:
        """Check the history of each key as a start does, and add the log's tail and the members."""
        from esker.node.files.etcd_files.replay import replay  # Few starts need it.

        backend = LmdbBackend(
            self._staged.backend,
            tables=TABLES,
            map_size=2 * size + 4 * sum(len(entry.data) for entry in found.tail) + SPARE_BYTES,
            post=lambda report: None,  # There is one batch, and `close` reports its failure.
            clock=time.monotonic,
            is_trusted=True,
        )
        with closing(backend):
            store = Store(backend)
            for _ in store.restore():
                time.sleep(0)  # A compiled loop never hands over the GIL.
            applier = restored_applier(store, ignore)
            replay(applier, found.tail)
            for alarm in applier.alarms.get():  # NOSPACE is to clear itself, whoever raised it.
                applier.alarms.deactivate(alarm.memberID, alarm.alarm)
                applier.alarms.activate(alarm.memberID, alarm.alarm)
            applier.members.adopt(
                found.cluster, found.members, found.removed, found.progress.last, origin
            )
            index = found.progress.last_index + 1
            context = applier.lineage.encode_context(index, origin)
            first = Snapshot(index, term, applier.members.conf_state, context)
            backend.end_entries(first.index, first.term)
        log.info(
            "converted etcd's database",
            extra={"revision": store.current_rev, "entries_from_wal": len(found.tail)},
        )
        return first

    def _discard_stage(self) -> None:
        assert not os.path.lexists(self._committed), "the stage has etcd's files"
        for path in filter(os.path.isdir, (self._stage, self._wal_stage)):
            shutil.rmtree(path)

    # -- commit and finish

    def commit(self) -> None:
        """Decide for the prepared files. `finish` puts them in place."""
        self._hit("adopt.before_commit")
        self._rename(self._paths.member, self._committed)

    def finish(self) -> None:
        """Take the remaining steps, if there is a committed adoption."""
        if not self._disk.exists(self._committed):
            return
        if self._disk.exists(self._staged.member):
            self._require_no_new_member()
            self._rename(self._staged.member, self._paths.member)
        if self._wal_stage:
            self._finish_wal()
        log.warning(read_note(self._disk, os.path.join(self._paths.snap, _NOTE)).replace("\n", " "))
        self._rename(self._committed, _kept(self._paths.member))
        os.rmdir(self._stage)

    def _require_no_new_member(self) -> None:
        member = self._paths.member
        if all(map(self._disk.exists, (self._committed, self._staged.member, member))):
            raise BootstrapError(
                f"an adoption was interrupted, and something has created {member} since. etcd's"
                f" original files are in {self._committed}. To continue with their data, run"
                f" `{_move(member, _unused(member + '.old'))}`"
            )

    def _finish_wal(self) -> None:
        stage, wal = self._wal_stage, self._paths.wal
        if os.path.exists(self._staged.wal):
            for path in segments_in(self._etcd_wal):
                self._rename(path, os.path.join(stage, os.path.basename(path)))
            if os.path.exists(wal):  # esker has run here before.
                self._rename(wal, _unused(wal + ".old"))
            self._rename(self._staged.wal, wal)
        if not os.path.exists(wal):
            raise BootstrapError(f"an adoption has lost {stage}. {CHECK_VOLUMES}")
        if os.path.exists(stage):
            self._rename(stage, _kept(wal))

    def _rename(self, source: str, target: str) -> None:
        self._disk.rename(source, target)
        for path in (target, source):
            self._disk.sync_dir(os.path.dirname(path))
        self._hit("adopt.after_rename")


def space_needed(database_bytes: int) -> int:
    """The free space that adopting a database of this size needs in the data directory."""
    return WAL_BYTES + 2 * database_bytes


def _inner_wal_dir(config: NodeConfig, data_dir: str) -> str:
    """Where a --wal-dir that is inside `member` lies in another data directory, or else ""."""
    if not config.wal_dir or Directories.of(config).has_separate_wal:
        return ""
    return os.path.join(data_dir, os.path.relpath(config.wal_dir, config.data_dir))


def _unused(path: str) -> str:
    candidates = (f"{path}-{number}" if number > 1 else path for number in count(1))
    return next(each for each in candidates if not os.path.lexists(each))


def _kept(path: str) -> str:
    return _unused(path + ".etcd")


def _move(source: str, target: str) -> str:
    return join(["mv", source, target])


def way_back(config: NodeConfig, found: EtcdDirectory, voters: Sequence[Member]) -> list[str]:
    """Return the instructions, as lines. The commands move the folders inside the data directory,
    because that itself may be a mount point.
    """
    paths, restored = Directories.of(config), _unused(os.path.join(config.data_dir, "restored"))
    move_away = " && ".join(_move(path, _unused(path + ".esker")) for path in paths.roots)

    def swap_in(member: str, wal: str) -> str:
        steps = [move_away]
        if paths.has_separate_wal:
            steps.append(f"mv {quote(wal)}/*.wal {quote(config.wal_dir)}")
        return " && ".join([*steps, _move(member, paths.member)])

    if any(found.member == each.ID for each in voters):
        new = Directories.under(restored, "")
        restore = _restore_command(config, found, voters, restored)
        here = f"Here, it is `{restore} && {swap_in(new.member, new.wal)}`."
        last = "5. Start etcd on all members."
    else:
        urls = ",".join(url for m in found.members if found.member == m.ID for url in m.peerURLs)
        add = join(["etcdctl", "member", "add", config.name, "--learner", f"--peer-urls={urls}"])
        here = "This member is a learner, and a restore has none."
        last = (
            f"5. Start etcd on the voters. Then run `{move_away}` and `{add}` here, and start etcd"
            " with the printed settings."
        )
    return [
        "To go back to etcd after the switch, with the writes made since:",
        "1. Stop the clients.",
        "2. Run `eskerctl snapshot save back.db --plain` once, with your endpoints and login.",
        "3. Stop all members.",
        "4. Copy that file to each voter, and run the command from its log there. If the members"
        f" have changed, update its --initial-cluster. {here}",
        last,
        "To go back and LOSE those writes instead, stop all members, and run"
        f" `{swap_in(_kept(paths.member), _kept(paths.wal))}`, likewise on the others.",
    ]


def _restore_command(
    config: NodeConfig, found: EtcdDirectory, voters: Sequence[Member], data_dir: str
) -> str:
    names = {each.ID: each.name for each in found.members} | {found.member: config.name}
    listed = [(names.get(m.ID) or f"{m.ID:x}", url) for m in voters for url in m.peerURLs]
    command = [
        "etcdctl" if found.version == (3, 4) else "etcdutl",
        *("snapshot", "restore", "back.db", f"--data-dir={data_dir}", f"--name={config.name}"),
        "--initial-cluster=" + ",".join(f"{name}={url}" for name, url in listed),
        f"--initial-cluster-token={config.initial_cluster_token}",
        "--initial-advertise-peer-urls=" + ",".join(u for name, u in listed if name == config.name),
    ]
    if wal_dir := _inner_wal_dir(config, data_dir):
        command.append(f"--wal-dir={wal_dir}")
    return join(command)
