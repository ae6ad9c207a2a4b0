"""Writes a large database of Kubernetes objects.

The objects are copies of those in a real API server's snapshot, each with its own name, namespace,
owner, UID and timestamps. The cluster has 2,000 nodes and up to 60,000 pods in 400 namespaces, and
is never compacted.
"""

from __future__ import annotations

import json
import random
import re
from collections import deque
from collections.abc import Callable, Iterator
from io import BytesIO
from itertools import count, takewhile
from pathlib import Path

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from esker.bbolt.reader import BboltFile
from esker.bbolt.writer import BboltWriter
from esker.mvcc.overlay import Row
from esker.mvcc.revision import row_key, tombstone_key
from esker.protocol.wire import write_varint
from tests.etcd_snapshots import read
from tests.protobuf_messages import field

NODES = 2000
PODS = 60_000
REPLICAS = 10
NAMESPACES = 400
EVENTS = 100_000
WRITES_PER_POD = 4
EPOCH = 1_760_000_000
MAGIC = b"k8s\0"
UID = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
SECONDS = re.compile(rb"\x08[\x80-\xff]{4}[\x06\x07]\x10")
"""The start of a protobuf timestamp."""

Write = tuple[bytes, bytes | None]
"""A key and its new value, or None to delete it."""


def fields(message: bytes) -> list[tuple[int, bytes | int]]:
    return [(each.field_number, each.data) for each in UnknownFieldSet(Empty.FromString(message))]


def edited(message: bytes, number: int, edit: Callable[[bytes], bytes]) -> bytes:
    return b"".join(field(n, edit(value) if n == number else value) for n, value in fields(message))


def with_sidecar_annotation(pod: bytes) -> bytes:
    """Double a pod's size, as a service mesh does."""
    status = json.dumps({"volumes": [f"workload-socket-{n}" for n in range(180)]}).encode()
    annotation = (12, field(1, b"sidecar.istio.io/status") + field(2, status))

    def annotate(metadata: bytes) -> bytes:
        ordered = sorted([*fields(metadata), annotation], key=lambda each: each[0])
        return b"".join(field(*each) for each in ordered)

    return MAGIC + edited(pod.removeprefix(MAGIC), 2, lambda raw: edited(raw, 1, annotate))


class Template:
    """The last object under a prefix. Copies replace bytes with equally many, to stay valid."""

    def __init__(self, snapshot: BboltFile, prefix: bytes) -> None:
        rows = (dict(fields(row)) for leaf in snapshot.leaves(b"key") for _, row in leaf.rows)
        *_, last = (row for row in rows if row[1].startswith(prefix) and 5 in row)
        self.key, self.value = last[1], last[5]
        self.name = self.key.rpartition(b"/")[2]
        self.uids = list(dict.fromkeys(UID.findall(self.value)))
        self._times = set(SECONDS.findall(self.value))

    def copy(self, identity: int, second: int, changes: dict[bytes, bytes]) -> Write:
        """Only the latest timestamp becomes `second`, so that few fields differ between writes."""
        key, value = self.key, self.value
        latest = max(self._times, key=lambda encoded: encoded[::-1])
        changes = {
            self.uids[0]: uid(identity),
            latest: b"\x08%b\x10" % write_varint(second),
        } | changes
        for old, new in changes.items():
            assert len(old) == len(new), (old, new)
            key, value = key.replace(old, new), value.replace(old, new)
        return key, value


def uid(number: int) -> bytes:
    return b"%08x-5ca1-4ab1-9e5c-%012x" % (number * 2_654_435_761 % 2**32, number)


class Workload:
    """The writes of a large cluster: renewals, heartbeats, Events, and pods that come and go."""

    def __init__(self) -> None:
        snapshot = BboltFile(BytesIO(read("k8s-healthy")))
        self._lease = Template(snapshot, b"/registry/leases/kube-node-lease/")
        self._node = Template(snapshot, b"/registry/minions/")
        self._event = Template(snapshot, b"/registry/events/shop/web-")
        self._pods = [Template(snapshot, b"/registry/pods/shop/web-") for _ in range(3)]
        self._pods[0].value = with_sidecar_annotation(self._pods[0].value)
        self._pod_writes = [0] * PODS
        self._events: deque[bytes] = deque()
        self._random = random.Random(1)

    def writes(self) -> Iterator[Write]:
        for step in count():
            draw, second = self._random.random(), EPOCH + step // 300
            if draw < 0.6:
                template = self._lease if draw < 0.55 else self._node
                node = self._random.randrange(NODES)
                yield template.copy(node, second, {template.name: b"n-%04d" % node})
            elif draw < 0.85:
                yield self._pod(self._random.randrange(PODS), second)
            else:
                namespace = b"t%03d" % self._random.randrange(NAMESPACES)
                changes = {b"shop": namespace, self._event.name[-16:]: b"%016x" % step}
                key, value = self._event.copy(step, second, changes)
                self._events.append(key)
                yield key, value
                if len(self._events) > EVENTS:
                    yield self._events.popleft(), None

    def _pod(self, slot: int, second: int) -> Write:
        """Write or delete the pod in a slot. After a deletion, the slot gets a new pod."""
        generation, writes = divmod(self._pod_writes[slot], WRITES_PER_POD + 1)
        self._pod_writes[slot] += 1
        owner = slot // REPLICAS
        template = self._pods[owner % len(self._pods)]
        _, template_hash, suffix = template.name.split(b"-")
        changes = {
            b"shop": b"t%03d" % (owner % NAMESPACES),
            template_hash: uid(owner).replace(b"-", b"")[: len(template_hash)],
            suffix: b"%05x" % (generation * REPLICAS + slot % REPLICAS),
            template.uids[1]: uid(owner),
        }
        key, value = template.copy(generation * PODS + slot, second, changes)
        return key, value if writes < WRITES_PER_POD else None


def rows(writes: Iterator[Write]) -> Iterator[Row]:
    """Yield the rows of etcd's `key` bucket, one revision for each write."""
    live: dict[bytes, tuple[int, int]] = {}
    for main, (key, value) in enumerate(writes, 2):
        if value is None:
            del live[key]
            yield tombstone_key(main, 0), field(1, key)
            continue
        created, version = live.get(key, (main, 0))
        live[key] = created, version + 1
        key_value = enumerate((key, created, main, version + 1, value), 1)
        yield row_key(main, 0), b"".join(field(*each) for each in key_value)


def write_database(path: Path, size: float) -> None:
    with path.open("wb") as file:
        writer = BboltWriter(file)
        writer.add_bucket(
            b"key", takewhile(lambda _: file.tell() < size, rows(Workload().writes()))
        )
        writer.add_bucket(b"meta", [])
        writer.finish()
