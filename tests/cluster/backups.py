"""What the backup tests share: `backup run` as a process, a model of the keys, and restores."""

from __future__ import annotations

import random
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterable
from io import BytesIO
from itertools import cycle
from pathlib import Path
from typing import Any, Self

from prometheus_client.parser import text_string_to_metric_families

from esker.backup.catalog import Catalog, latest_point
from esker.backup.errors import BackupError
from esker.bbolt.reader import BboltFile
from esker.mvcc.revision import is_tombstone
from esker.node.codec.protobuf_reader import reader
from esker.node.files.etcd_files.rows import EtcdKeyValue
from tests.cluster.eskerctl import all_of, environment, ok
from tests.cluster.harness import ROOT, Cluster, Member, free_port
from tests.cluster.json_client import NO_RESPONSE, ApiError, Client, KeyValue, b64
from tests.scripts import script
from tests.waiting import wait_until

State = dict[bytes, KeyValue]


def impatient_eskerctl(clock_error: float) -> None:
    import sys
    import time

    now = time.time
    time.time = lambda: now() + clock_error

    from esker.backup import status

    status.PATIENCE_SECONDS = 3

    from esker.ctl.__main__ import main

    sys.exit(main())


class BackupProcess:
    """`eskerctl backup run`. A `with` block starts it, and kills it afterwards."""

    def __init__(self, destination: Path | str, at: str, log: Path, *flags: str) -> None:
        self.destination, self._at, self._log, self._flags = str(destination), at, log, flags
        self.address = f"127.0.0.1:{free_port()}"

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        print(self.log())

    def start(self, clock_error: float = 0) -> None:
        """The process's clock is ahead by `clock_error` seconds. It soon gives up on a file."""
        main = script(impatient_eskerctl, clock_error)
        command = ["backup", "run", self.destination, f"--listen-metrics={self.address}"]
        if not any(flag.startswith("--key-file") for flag in self._flags):
            command.append("--plain")
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-c", main, *command, *self._flags],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stderr=log,
                env=environment(ESKERCTL_ENDPOINTS=self._at),
            )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def log(self) -> str:
        return self._log.read_text()

    def metric(self, name: str) -> float:
        """The sum over all labels."""
        assert self.process.poll() is None, self.log()
        with urllib.request.urlopen(f"http://{self.address}/metrics", timeout=10) as response:
            families = text_string_to_metric_families(response.read().decode())
        return sum(s.value for family in families for s in family.samples if s.name == name)

    def wait_for(self, revision: int, seconds: float = 60) -> None:
        """Wait until `revision` is the end of the newest epoch, and can be restored."""

        def reached() -> bool:
            assert self.process.poll() is None, self.log()
            try:
                generation, last = latest_point(Catalog.read(self.destination).generations)
            except BackupError:
                return False
            return last == revision and generation.plan(last) is not None

        wait_until(f"the backup has revision {revision}", reached, seconds)


def keys_in(snapshot: Path) -> State:
    """The live keys of a file in etcd's format."""
    state: State = {}
    for leaf in BboltFile(BytesIO(snapshot.read_bytes())).leaves(b"key"):
        for position, message in leaf.rows:
            kv = reader(EtcdKeyValue)(message)
            if is_tombstone(position):
                state.pop(kv.key, None)
            elif message:
                state[kv.key] = KeyValue(*(getattr(kv, name) for name in KeyValue._fields))
    return state


def served(client: Client, **options: Any) -> State:
    return {kv.key: kv for kv in client.everything(**options)}


def restore_into(
    cluster: Iterable[Member], snapshot: Path, etcdutl: str = "", *options: str
) -> None:
    """Create the data directories of a stopped cluster, with `etcdutl` if it runs etcd. Without
    `options`, the revision is not bumped.
    """
    for member in cluster:
        member.wipe()
        flags = {**member.identity_flags(), **member.flags}
        wanted = ("name", "data-dir", "initial-advertise-peer-urls", "initial-cluster")
        command = ["snapshot", "restore", str(snapshot), *options]
        command += [f"--{name}={flags[name]}" for name in (*wanted, "initial-cluster-token")]
        if etcdutl:
            subprocess.run([etcdutl, *command], check=True, capture_output=True, timeout=60)
        else:
            ok(*command, *(() if options else ["--bump-revision=0"]), at="")


def _receipt(revision: int) -> KeyValue:
    return KeyValue(b"receipt/%d" % revision, b"", revision, revision, 1, 0)


class ModelWriter:
    """Writes at random from a thread, across failovers, and knows the state at every revision.

    Each transaction creates a receipt, and is conditional on its absence, so retrying it is safe.
    Receipts are never deleted, or the deletes in a backup's gap could look like a loss of data.
    `acknowledged` has the time at which each revision was confirmed.
    """

    def __init__(self, cluster: Cluster, seed: int, leases: list[int]) -> None:
        self._states: dict[int, State] = {1: {}}  # Without the receipts, to save memory.
        self.acknowledged: dict[int, float] = {}
        self.revision = 1
        self._random, self._leases = random.Random(seed), [0, 0, *leases]
        self._members = cycle([member.connect(2) for member in cluster])
        self._client = next(self._members)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        alive = self._thread.is_alive()
        self._stopping.set()
        self._thread.join()
        assert alive, "the writer has failed"

    def state_at(self, revision: int) -> State:
        receipts = {each.key: each for each in map(_receipt, range(2, revision + 1))}
        return self._states[revision] | receipts

    def _run(self) -> None:
        while not self._stopping.wait(0.005):
            state, revision = dict(self._states[self.revision]), self.revision + 1
            receipt = b64(_receipt(revision).key)
            guard = {"key": receipt, "target": "VERSION", "version": 0}
            operations: list[dict[str, Any]] = [{"request_put": {"key": receipt}}]
            for group in self._random.sample(range(8), self._random.randrange(4)):
                prefix = b"group%d/" % group
                if self._random.random() < 0.1:
                    span = {"key": b64(prefix), "range_end": b64(prefix + b"\xff")}
                    operations.append({"request_delete_range": span})
                    state = {key: kv for key, kv in state.items() if not key.startswith(prefix)}
                else:
                    key = prefix + b"%d" % self._random.randrange(10)
                    operations.append(self._put(state, revision, key))
            self._states[revision] = state
            while not self._stopping.is_set():
                try:
                    self._client.txn([guard], operations)
                except (*NO_RESPONSE, ApiError):
                    self._client = next(self._members)
                    time.sleep(0.05)
                else:
                    self.revision, self.acknowledged[revision] = revision, time.time()
                    break

    def _put(self, state: State, revision: int, key: bytes) -> dict[str, Any]:
        value = self._random.randbytes(self._random.choice((0, 10, 200, 5000)))
        lease = self._random.choice(self._leases)
        old = state.get(key, KeyValue(key, b"", revision, 0, 0, 0))
        state[key] = KeyValue(key, value, old.create_revision, revision, old.version + 1, lease)
        return {"request_put": {"key": b64(key), "value": b64(value), "lease": lease}}


def new_backup(tmp_path: Path, cluster: Cluster, *flags: str) -> BackupProcess:
    return BackupProcess(tmp_path / "backup", all_of(cluster), tmp_path / "backup.log", *flags)
