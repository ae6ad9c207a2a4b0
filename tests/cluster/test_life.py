"""One cluster's whole life, with TLS, users and quotas. It shows what goes wrong only where two
features meet.

After each step, every read-only tool must work, and an application that has been running all along
must still have its watch and its lock, or have been told otherwise.
"""

from __future__ import annotations

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

import esker
from esker.client import BlockingClient, Compacted, Error, LockBusy, LockLost, NoSpace, rpcs
from esker.process.launcher import COMMAND, initial_cluster
from tests.baseline.release import check_out
from tests.cluster import eskerctl
from tests.cluster.backups import BackupProcess
from tests.cluster.certificates import Authority
from tests.cluster.etcd_programs import ANY_ETCD, REFERENCE, needs_etcd, started
from tests.cluster.harness import Cluster, Member
from tests.cluster.operating import recover, says
from tests.cluster.secure import context_of, secure_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.compat, pytest.mark.timeout(900), needs_etcd]

FLAGS = {"quota-backend-bytes": 8 << 20, "auto-compaction-retention": "1h", "bcrypt-cost": 4}
"""What an operator of etcd would have, with a small quota."""
QUOTA = 32 << 20
BULK = b"x" * 200_000


class Application:
    """Logs in with a password, watches `app/events/`, and holds a lock in a thread of its own.

    `_unseen` has the revisions of the puts that its watch has yet to deliver.
    """

    def __init__(self, kv: BlockingClient) -> None:
        self._kv, self._holder, self._held = kv, ThreadPoolExecutor(1), ExitStack()
        self._unseen: list[int] = []
        self._newest = self._token = 0
        self._watch()
        self.lock_again()

    def close(self) -> None:
        self._release()
        self._holder.shutdown()
        self._events.close()

    def write(self) -> None:
        revision = self._kv.put("app/events/tick", "").revision
        assert revision > self._newest, "a revision was issued twice"
        self._newest = revision
        self._unseen.append(revision)

    def keeps_watch(self) -> bool:
        """Whether it gets every write. Otherwise it has been told, and watches again."""
        self.write()
        try:
            self.read_events()
        except Compacted:
            self._watch()
            return False
        return True

    def read_events(self) -> None:
        while self._unseen:
            assert next(self._events).kv.mod_revision == self._unseen.pop(0)

    def keeps_lock(self, rival: BlockingClient) -> bool:
        """Whether it still excludes others. Otherwise it must be told, without writing anything."""
        keys = [pair.create_revision for pair in rival.range("app/lock/", prefix=True)]
        if self._token in keys:
            with pytest.raises(LockBusy), rival.lock("app/lock", wait=0):
                pass
            self._holder.submit(self._kv.put, "app/fenced", "").result()
            return True
        wait_until("the holder is told", lambda: bool(self._holder.submit(self._check).exception()))
        for pair in rival.range("app/lock/", prefix=True):  # An earlier claim has come back.
            rival.delete(pair.key)
        self.lock_again()
        return False

    def lock_again(self) -> None:
        self._release()
        lock = self._holder.submit(self._held.enter_context, self._kv.lock("app/lock", ttl=45))
        self._check = lock.result().check
        assert lock.result().revision > self._token, "a fencing token has fallen"
        self._token = lock.result().revision

    def _release(self) -> None:
        with suppress(LockLost):
            self._holder.submit(self._held.close).result()

    def _watch(self) -> None:
        self._events = self._kv.watch("app/events/", prefix=True)
        self._unseen.clear()


class Life:
    """The operator, who uses root's certificate. `spare` is the member that is added later."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self.stack = root, stack
        authority = Authority(root / "ca")
        self.cluster: Cluster = stack.enter_context(secure_cluster(root, authority, 4, **FLAGS))
        stack.callback(lambda: print(self.cluster.report()))
        self.endpoints = eskerctl.all_of(self.cluster)
        for member in self.cluster:
            member.context = context_of(authority, "root")
        self.spare = self.cluster.members.pop()
        stack.callback(self.spare.end)
        for member in self.cluster:
            member.flags["initial-cluster"] = initial_cluster(self.cluster)
        self._authority = authority
        tls = self._tls("operator")
        self.login = [f"--{flag}={path}" for flag, path in tls.items()]
        self.admin = stack.enter_context(esker.connect_blocking(self.endpoints, **tls))

    def _tls(self, name: str) -> dict[str, str]:
        cert, key = map(str, self._authority.issue(name))
        return {"cacert": str(self._authority.certificate), "cert": cert, "key": key}

    def run(self, *arguments: str) -> eskerctl.Done:
        return eskerctl.run(*self.login, *arguments, at=eskerctl.all_of(self.cluster))

    def ctl(self, *arguments: str) -> str:
        done = self.run(*arguments)
        assert done.code == 0, f"eskerctl {' '.join(arguments)}: {done.out}{done.err}"
        return done.out

    def eventually(self, *arguments: str) -> None:
        wait_until(" ".join(arguments), lambda: self.run(*arguments).code == 0, 60)

    def members(self) -> dict[str, Any]:
        listed = self.admin.call(rpcs.MEMBER_LIST).members
        return {each.name or each.peerURLs[0]: each for each in listed}

    def wait_whole(self) -> None:
        def is_whole() -> bool:
            with suppress(Error):
                voters = [name for name, each in self.members().items() if not each.isLearner]
                return sorted(voters) == sorted(member.name for member in self.cluster)
            return False

        wait_until("all vote", is_whole, 90)
        self.eventually("endpoint", "health")

    def recover(self, member: Member, *options: str) -> None:
        done = recover(member, "--yes", *options)
        assert done.returncode == 0, done.stdout + done.stderr

    # -- after each step

    def check(self, *, has_lost_writes: bool = False) -> None:
        self.wait_whole()
        assert self.app.keeps_watch() != has_lost_writes
        assert self.app.keeps_lock(self.admin) != has_lost_writes
        assert self.admin.get("app/color").value == b"red"
        assert "permission denied" in self.run("--user=app:word", "get", "secret").err
        self._check_tools()
        self._check_backup(has_lost_writes=has_lost_writes)

    def _check_tools(self) -> None:
        def has_no_problem() -> bool:
            report = self.run("doctor", "--seconds=1", "-w=json")
            found = json.loads(report.out)["problems"]
            print(found)
            return all(each["severity"] == "advice" for each in found)

        wait_until("doctor finds no problem", has_no_problem, 60)
        assert json.loads(self.ctl("space", "-w=json"))
        assert self.ctl("top", "--once")
        self.ctl("snapshot", "save", snapshot := str(self.root / "check.db"))
        self.ctl("snapshot", "verify", snapshot)

    def _check_backup(self, *, has_lost_writes: bool) -> None:
        """After writes were given up, `verify` fails, and says how to drop their history."""
        self.backup.wait_for(self.admin.put("app/backed-up", "").revision)
        if has_lost_writes:
            done = self.run("backup", "verify", self.backup.destination)
            (command,) = re.findall(r"`eskerctl (backup delete .*?)`", done.out + done.err)
            self.ctl(*shlex.split(command), "--yes")
        self.ctl("backup", "verify", self.backup.destination)

    # -- the steps

    def be_born(self) -> None:
        started(self.cluster, REFERENCE if REFERENCE.etcd else ANY_ETCD)
        for command in (
            "user add root:secret",
            "user add operator --no-password",
            "user add app:word",
            "role add app",
            "role grant-permission app readwrite app/ --prefix",
            "user grant-role app app",
            "user grant-role root root",
            "user grant-role operator root",
            "put app/color red",
            "auth enable",
        ):
            self.ctl(*command.split())
        login = {"user": "app", "password": "word", "retry_timeout": 60}
        kv = esker.connect_blocking(self.endpoints, **self._tls("nobody"), **login)
        self.app = Application(self.stack.enter_context(kv))
        self.stack.callback(self.app.close)
        backup = BackupProcess(self.root / "backup", self.endpoints, self.root / "log", *self.login)
        self.backup = self.stack.enter_context(backup)

    def adopt(self) -> None:
        for member in self.cluster:
            member.stop()
            member.command = COMMAND
            member.start()

    def fill(self) -> None:
        """History makes way by itself. Live data needs a higher quota."""
        self.ctl("quota", "set", "app/", "1MB")
        for _ in range(80):
            wait_until("there is room", lambda: self._put("status"), 60)
        numbers = iter(range(60))
        with pytest.raises(NoSpace):
            for number in numbers:
                self.admin.with_options(retry_timeout=60).put(f"bulk/{number}", BULK)
        assert "[full]" in self.run("doctor", "--seconds=0.1").out
        self.ctl("quota", str(QUOTA))
        for number in numbers:
            wait_until("there is room", lambda n=number: self._put(f"bulk/{n}"))

    def _put(self, key: str) -> bool:
        with suppress(Error):
            return bool(self.admin.put(key, BULK))
        return False

    def repair(self) -> None:
        member = self.cluster[1]
        member.kill()
        (database,) = member.data_dir.glob("member/backend/*/data.mdb")
        database.write_bytes(database.read_bytes().replace(BULK[:100], b"y" * 100))
        member.start()
        says(member, "moved the old files aside")

    def scale(self) -> None:
        """The spare takes the place of the third member."""
        new, old = self.spare, self.cluster[2]
        self.eventually("member", "add", new.name, "--learner", f"--peer-urls={new.peer_url}")
        new.flags["initial-cluster-state"] = "existing"
        number = self.members()[new.peer_url].ID
        new.start()
        self.eventually("member", "promote", f"{number:x}")
        self.cluster.members[2] = new
        self.eventually("member", "remove", f"{self.members()[old.name].ID:x}")
        assert old.wait_exit() == 0
        old.end()

    def lose_quorum(self) -> None:
        """The survivor has missed the last writes, and the claim of the lock that is held."""
        survivor, *lost = self.cluster
        self.app.lock_again()
        survivor.stop()
        self.app.lock_again()
        for _ in range(5):
            self.app.write()
        self.app.read_events()
        self.backup.wait_for(self.admin.put("app/color", "lost").revision)
        for member in lost:
            member.kill()
            member.wipe()
        for member in self.cluster:
            member.start()
        wait_until("doctor knows", lambda: "beside n1" in self.run("doctor").out, 60)
        self.recover(survivor)

    def restore(self) -> None:
        self.backup.wait_for(point := self.admin.put("app/before", "").revision)
        self.app.lock_again()
        self.backup.wait_for(self.admin.delete("app/color").revision)
        snapshot = str(self.root / "restored.db")
        self.ctl("backup", "restore", self.backup.destination, snapshot, f"--to={point}")
        self.recover(self.cluster[1], f"--snapshot={snapshot}")

    def roll(self, release: dict[str, str]) -> None:
        for member in self.cluster:
            assert member.stop() == 0
            member.start(environment=release)
            self.wait_whole()

    def check_quotas(self) -> None:
        assert self.admin.call(rpcs.STATUS).dbSizeQuota == QUOTA
        with pytest.raises(NoSpace):
            self.admin.put("app/too-large", b"x" * 1_100_000)


def test_a_cluster_s_whole_life(tmp_path: Path) -> None:
    (tmp_path / "release").mkdir()
    previous_release = check_out(tmp_path / "release")
    with ExitStack() as stack:
        life = Life(tmp_path, stack)
        life.be_born()
        life.check()
        life.adopt()
        life.check()
        life.fill()
        life.check()
        life.repair()
        life.check()
        life.scale()
        life.check()
        life.lose_quorum()
        life.check(has_lost_writes=True)
        life.check_quotas()
        life.restore()
        life.check(has_lost_writes=True)
        life.roll(previous_release)
        life.roll({})
        life.check()
        life.check_quotas()
