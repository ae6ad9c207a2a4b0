"""etcd 3.7 and esker respond identically to the same random requests, valid or not.

ESKER_SEED chooses the requests. Any seed but the recorded one needs ETCD_BIN.
"""

from __future__ import annotations

import json
import os
import random
import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import RECORDINGS, REFERENCE, reference_output
from tests.cluster.harness import Cluster
from tests.cluster.json_client import NO_RESPONSE, b64

pytestmark = [pytest.mark.compat, pytest.mark.timeout(400)]

SEED = int(os.environ.get("ESKER_SEED") or 1)
RECORDING = RECORDINGS / f"random_requests-{SEED}.jsonl.xz"
REQUESTS = 2000
KEYS = (b"a", b"a\0", b"aa", b"ab", b"b", b"c", b"\0", b"\xff", b"")
ENDS = (b"", b"\0", b"a", b"b", b"c", b"\xff", b"\0\0")
VALUES = (b"", b"1", b"10", b"9")
LEASES = (0, 7, -7, 99)
INT64 = (0, -1, 1, 2, 2**63 - 1, -(2**63))
TARGETS = ("version", "create_revision", "mod_revision", "value", "lease")
RANGE = ("serializable", "keys_only", "count_only", "revision", "limit", "sort_order")
FILTERS = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")


class Requests:
    """Generates requests. `revision` is the store's current revision."""

    def __init__(self, seed: int) -> None:
        self.revision = 1
        self._random = random.Random(seed)

    def next(self) -> tuple[str, dict[str, Any]]:
        """Return the path and the body of a request."""
        path = self._random.choice(("txn", "txn", "txn", "range", "put", "deleterange"))
        if self._random.random() < 0.02:
            return "kv/compaction", {"revision": self._number(), "physical": True}
        return f"kv/{path}", getattr(self, path)()

    def range(self) -> dict[str, Any]:
        return self._fields("range_end", "sort_target", *RANGE, *FILTERS)

    def put(self) -> dict[str, Any]:
        return self._fields("value", "lease", "prev_kv", "ignore_value", "ignore_lease")

    def deleterange(self) -> dict[str, Any]:
        return self._fields("range_end", "prev_kv")

    def txn(self, depth: int = 0) -> dict[str, Any]:
        lengths = self._random.choices(range(4), (4, 4, 2, 1), k=3)
        return {
            "compare": [self._compare() for _ in range(lengths[0])],
            "success": [self._operation(depth) for _ in range(lengths[1])],
            "failure": [self._operation(depth) for _ in range(lengths[2])],
        }

    def _compare(self) -> dict[str, Any]:
        target = self._random.randrange(len(TARGETS))
        options = {"target": target, "result": self._random.randrange(4)}
        return options | self._fields("range_end") | {TARGETS[target]: self._one(TARGETS[target])}

    def _operation(self, depth: int) -> dict[str, Any]:
        match self._random.randrange(10):
            case 0 | 1 | 2 | 3:
                return {"request_range": self.range()}
            case 4 | 5 | 6:
                return {"request_put": self.put()}
            case 7:
                return {"request_delete_range": self.deleterange()}
        return {"request_txn": self.txn(depth + 1)} if depth < 3 else {}

    def _fields(self, *names: str) -> dict[str, Any]:
        """Return a key, and each other field with probability 1/4."""
        some = [name for name in names if self._random.random() < 0.25]
        return {name: self._one(name) for name in ("key", *some)}

    def _one(self, name: str) -> Any:
        """Return a value for a field."""
        choose = self._random.choice
        match name:
            case "key":
                return b64(self._random.choices(KEYS, (9, 4, 4, 4, 9, 4, 2, 2, 1))[0])
            case "range_end":
                return b64(choose(ENDS))
            case "value":
                return b64(choose(VALUES))
            case "lease":
                return choose(LEASES)
            case "sort_order":
                return choose(("NONE", "ASCEND", "DESCEND"))
            case "sort_target":
                return choose(("KEY", "VERSION", "CREATE", "MOD", "VALUE"))
        return self._number() if name in ("limit", "version") or "revision" in name else True

    def _number(self) -> int:
        near = self.revision - self._random.randrange(-2, 12)
        return near if self._random.random() < 0.7 else self._random.choice(INT64)


def exchanges(cluster: Cluster) -> Iterator[tuple[str, dict[str, Any], int, Any]]:
    """Yield each path and request with its status and response, less the IDs and the term."""
    client, requests = cluster.start()[0].client, Requests(SEED)
    for lease in (7, -7):
        client.call("lease/grant", {"ID": lease, "TTL": 10_000})
    for _ in range(REQUESTS):
        path, request = requests.next()
        status, text = client.send("POST", f"/v3/{path}", json.dumps(request).encode())
        response = json.loads(text)
        if status == 200:
            requests.revision = int(response["header"]["revision"])
            for name in ("cluster_id", "member_id", "raft_term"):
                del response["header"][name]
        yield path, request, status, response


def drop_keys_only_leases(request: dict[str, Any], response: dict[str, Any]) -> None:
    """Remove the leases that only esker reports, on purpose: see docs/differences.md."""
    if request.get("keys_only") and request.get("sort_target") != "VALUE":
        for kv in response.get("kvs", ()):
            kv.pop("lease", None)
    if "responses" in response:
        operations = request["success" if response.get("succeeded") else "failure"]
        for operation, result in zip(operations, response["responses"], strict=True):
            drop_keys_only_leases(*operation.values(), *result.values())


def test_equal_responses_to_random_requests(new_cluster: NewCluster) -> None:
    def on_etcd() -> str:
        lines = []
        with new_cluster(1) as etcd:
            etcd[0].command = (REFERENCE.etcd,)
            try:
                for exchange in exchanges(etcd):
                    lines.append(json.dumps(exchange[2:]) + "\n")
            except NO_RESPONSE:  # The comparison ends early if etcd hits the bug in the next test.
                assert etcd[0].wait_exit() == 2
                assert re.search(r"(?s)index out of range.*/txn\.put\(", etcd[0].log())
        return "".join(lines)

    assert REFERENCE.etcd or RECORDING.exists(), f"seed {SEED} is not recorded: set ETCD_BIN"
    responses = reference_output(RECORDING, on_etcd).splitlines()
    assert len(responses) == REQUESTS or not RECORDING.exists()
    expected = map(json.loads, responses)
    for path, request, status, response in islice(exchanges(new_cluster(1)), len(responses)):
        drop_keys_only_leases(request, response)
        if status != 200:  # Only esker repeats the message, on purpose: see docs/differences.md.
            assert response.pop("error") == response["message"]
        assert [status, response] == next(expected), f"ESKER_SEED={SEED}: {path} {request}"


@pytest.mark.parametrize("option", ["ignore_lease", "ignore_value"])
def test_a_put_keeps_nothing_of_a_key_that_its_transaction_has_deleted(
    new_cluster: NewCluster, option: str
) -> None:
    """etcd 3.7.1 panics. Its check for duplicate keys overlooks a range without an end."""
    client, key = new_cluster(1).start()[0].client, {"key": b64(b"a")}
    client.call("lease/grant", {"ID": 7, "TTL": 10_000})
    client.call("kv/put", key | {"value": b64(b"old"), "lease": 7})
    delete = {"request_delete_range": key | {"range_end": b64(b"\0")}}
    client.call("kv/txn", {"success": [delete, {"request_put": key | {option: True}}]})
    (found,) = client.call("kv/range", key)["kvs"]
    assert found == key | {"create_revision": "3", "mod_revision": "3", "version": "1"}
