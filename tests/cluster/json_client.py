"""A small synchronous client for the v3 JSON API, using only the standard library.

It takes and returns bytes and ints, which are base64 and strings on the wire. A call raises
ApiError for an error response, and OSError or http.client.HTTPException if there is no response. In
that case a write may have been applied, so the client never retries.
"""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlsplit

NO_RESPONSE = (OSError, http.client.HTTPException)
"""What a call raises if the member is down, dies mid-call, or times out."""

OPEN_END = b"\0"


class ApiError(Exception):
    """An error response: HTTP status, gRPC code and etcd's message."""

    def __init__(self, status: int, code: int, message: str) -> None:
        super().__init__(f"{message} (HTTP {status}, code {code})")
        self.status = status
        self.code = code
        self.message = message


class KeyValue(NamedTuple):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class RangeResult(NamedTuple):
    kvs: list[KeyValue]
    count: int
    more: bool
    revision: int
    """The store's current revision, even for a historical read."""


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def prefix_end(prefix: bytes) -> bytes:
    """The range end that covers all keys with `prefix`."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else OPEN_END


def key_value(row: Mapping[str, Any]) -> KeyValue:
    numbers = (int(row.get(name, 0)) for name in KeyValue._fields[2:])
    return KeyValue(
        base64.b64decode(row.get("key", "")), base64.b64decode(row.get("value", "")), *numbers
    )


class Client:
    """One keep-alive connection to one member. Not thread-safe."""

    def __init__(self, url: str, timeout_seconds: float = 10.0, token: str = "") -> None:
        parts = urlsplit(url)
        assert parts.hostname and parts.port, url
        self.url = url
        self.token = token
        self._connection = http.client.HTTPConnection(
            parts.hostname, parts.port, timeout=timeout_seconds
        )

    def close(self) -> None:
        self._connection.close()

    # The wire

    def send(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Send a raw request and return (HTTP status, body). On failure, close the connection."""
        try:
            self._request(method, path, body)
            response = self._connection.getresponse()
            return response.status, response.read()
        except NO_RESPONSE:
            self._connection.close()
            raise

    def _request(self, method: str, path: str, body: bytes | None) -> None:
        headers = {"Authorization": self.token} if self.token else {}
        self._connection.request(method, path, body, headers)

    def call(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Make a v3 call, such as `kv/range`."""
        status, response = self.send("POST", f"/v3/{path}", json.dumps(body).encode())
        return _checked(status, response)

    # Keys

    def range(
        self,
        key: bytes,
        range_end: bytes = b"",
        *,
        revision: int = 0,
        limit: int = 0,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
    ) -> RangeResult:
        body = {
            "key": b64(key),
            "range_end": b64(range_end),
            "revision": revision,
            "limit": limit,
            "serializable": serializable,
            "keys_only": keys_only,
            "count_only": count_only,
        }
        response = self.call("kv/range", body)
        return RangeResult(
            [key_value(row) for row in response.get("kvs", [])],
            int(response.get("count", 0)),
            response.get("more", False),
            int(response["header"]["revision"]),
        )

    def prefix(self, prefix: bytes, **options: Any) -> RangeResult:
        return self.range(prefix, prefix_end(prefix), **options)

    def everything(self, page: int = 1000, **options: Any) -> Iterator[KeyValue]:
        """Yield all keys, paginating at the revision of the first page."""
        start = OPEN_END
        while True:
            response = self.range(start, OPEN_END, limit=page, **options)
            options.setdefault("revision", response.revision)
            yield from response.kvs
            if not response.more:
                return
            start = response.kvs[-1].key + b"\0"

    def get(self, key: bytes, **options: Any) -> KeyValue | None:
        rows = self.range(key, **options).kvs
        return rows[0] if rows else None

    def put(self, key: bytes, value: bytes, lease: int = 0) -> int:
        """Returns the revision of the write."""
        response = self.call("kv/put", {"key": b64(key), "value": b64(value), "lease": lease})
        return int(response["header"]["revision"])

    def delete(self, key: bytes, range_end: bytes = b"") -> int:
        """Returns the number of deleted keys."""
        body = {"key": b64(key), "range_end": b64(range_end)}
        return int(self.call("kv/deleterange", body).get("deleted", 0))

    def txn(
        self,
        compare: Sequence[Mapping[str, Any]] = (),
        success: Sequence[Mapping[str, Any]] = (),
        failure: Sequence[Mapping[str, Any]] = (),
    ) -> dict[str, Any]:
        body = {"compare": list(compare), "success": list(success), "failure": list(failure)}
        return self.call("kv/txn", body)

    def compact(self, revision: int, *, physical: bool = False) -> None:
        self.call("kv/compaction", {"revision": revision, "physical": physical})

    def grant(self, ttl: int, lease: int = 0) -> int:
        return int(self.call("lease/grant", {"TTL": ttl, "ID": lease})["ID"])

    def keep_alive(self, lease: int) -> int:
        """Renew a lease. Return its TTL, or 0 if it no longer exists."""
        body = json.dumps({"ID": lease}).encode()
        status, response = self.send("POST", "/v3/lease/keepalive", body)
        first = response.partition(b"\n")[0]
        message = _checked(status, first or b"{}")
        if "error" in message:
            error = message["error"]
            raise ApiError(status, error.get("code", 2), error.get("message", ""))
        return int(message.get("result", {}).get("TTL", 0))

    # Maintenance

    def status(self) -> dict[str, Any]:
        return self.call("maintenance/status", {})

    def revision(self) -> int:
        return int(self.status()["header"]["revision"])

    def hash_kv(self, revision: int = 0) -> tuple[int, int, int]:
        """Returns (hash, compacted revision, revision of the hash) of this member."""
        response = self.call("maintenance/hashkv", {"revision": revision})
        return (
            response.get("hash", 0),
            int(response.get("compact_revision", 0)),
            int(response["header"]["revision"]),
        )

    def alarms(self) -> list[dict[str, Any]]:
        return self.call("maintenance/alarm", {"action": "GET"}).get("alarms", [])

    def disarm(self) -> None:
        """Disarm all alarms."""
        for alarm in self.alarms():
            self.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})

    def defragment(self) -> None:
        self.call("maintenance/defragment", {})

    def move_leader(self, target: int) -> None:
        self.call("maintenance/transfer-leadership", {"targetID": target})

    def members(self) -> list[dict[str, Any]]:
        return self.call("cluster/member/list", {}).get("members", [])

    def snapshot(self) -> Iterator[bytes]:
        """Yield a snapshot's chunks. The connection is unusable unless all of them are read."""
        self._request("POST", "/v3/maintenance/snapshot", b"{}")
        response = self._connection.getresponse()
        if response.status != http.client.OK:
            _checked(response.status, response.read())
        for line in response:
            message = json.loads(line)
            if "error" in message:
                error = message["error"]
                raise ApiError(response.status, error.get("code", 2), error.get("message", ""))
            yield base64.b64decode(message["result"].get("blob", ""))

    def healthy(self) -> bool:
        """Whether /health reports the member as healthy; False if it does not respond."""
        try:
            return self.send("GET", "/health")[0] == http.client.OK
        except NO_RESPONSE:
            return False

    def metrics(self) -> dict[str, float]:
        """All samples in /metrics, keyed by name and labels as printed."""
        _, page = self.send("GET", "/metrics")
        rows = (row.rpartition(" ") for row in page.decode().splitlines() if row[:1] != "#")
        return {name: float(number) for name, _, number in rows if name}


def _checked(status: int, response: bytes) -> dict[str, Any]:
    try:
        body = json.loads(response)
    except ValueError as error:
        raise ApiError(status, 2, response[:200].decode(errors="replace")) from error
    if status != http.client.OK:
        raise ApiError(status, body.get("code", 2), body.get("message", ""))
    return body
