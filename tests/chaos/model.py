"""The sequential specification of the store, with hashable states for the linearizability search.

Every request is a transaction; a get is one with a single action and no comparison. Unlike
`tests/model.py`, this module does not even share its types with the server.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple


class Row(NamedTuple):
    """The state of one key. A model without revisions leaves the last two fields 0."""

    value: bytes
    version: int
    create: int = 0
    mod: int = 0


class Compare(NamedTuple):
    """Compares the `target` of a key with `operand`. Targets are "value", "version", "create" and
    "mod" (the last three are 0 if the key does not exist).
    """

    target: str
    key: bytes
    operand: bytes | int


class Action(NamedTuple):
    """One operation of a transaction: "get", "put" or "delete". Only a put has a lease."""

    name: str
    key: bytes
    value: bytes = b""
    lease: int = 0


class Request(NamedTuple):
    compare: tuple[Compare, ...] = ()
    success: tuple[Action, ...] = ()
    failure: tuple[Action, ...] = ()

    @property
    def keys(self) -> set[bytes]:
        return {each.key for part in self for each in part}

    @property
    def writes(self) -> bool:
        return any(each.name != "get" for each in (*self.success, *self.failure))


class Response(NamedTuple):
    """`results` belong to the executed branch: a row or None for a get, None for a put, a count
    for a delete.
    """

    succeeded: bool
    results: tuple[Row | int | None, ...]


Changes = dict[bytes, Row | None]
State = tuple[tuple[bytes, Row], ...]
"""The rows, sorted by key. Hashable, so that a search can cache the states it has visited."""


def get(key: bytes) -> Request:
    return Request(success=(Action("get", key),))


def put(key: bytes, value: bytes, lease: int = 0) -> Request:
    return Request(success=(Action("put", key, value, lease),))


def delete(key: bytes) -> Request:
    return Request(success=(Action("delete", key),))


def cas(key: bytes, old: bytes, new: bytes) -> Request:
    """Compare and swap: replace the value `old`, or else read the key."""
    return Request((Compare("value", key, old),), (Action("put", key, new),), (Action("get", key),))


def holds(compare: Compare, row: Row | None) -> bool:
    """Whether a comparison succeeds. As in etcd, a missing key has version 0, and its value
    equals no operand.
    """
    match compare.target:
        case "value":
            return row is not None and row.value == compare.operand
        case "version":
            return (row.version if row else 0) == compare.operand
        case "create":
            return (row.create if row else 0) == compare.operand
        case "mod":
            return (row.mod if row else 0) == compare.operand
    raise ValueError(f"no such target: {compare.target}")


def run(
    request: Request, read: Callable[[bytes], Row | None], revision: int = 0
) -> tuple[Response, Changes]:
    """Execute a request at `revision`, and return its response and the changed rows.

    Each action sees the effects of the earlier ones.
    """
    succeeded = all(holds(compare, read(compare.key)) for compare in request.compare)
    changes: Changes = {}
    results: list[Row | int | None] = []
    for action in request.success if succeeded else request.failure:
        row = changes[action.key] if action.key in changes else read(action.key)
        match action.name:
            case "get":
                results.append(row)
            case "put":
                create = row.create if row else revision
                version = row.version + 1 if row else 1
                changes[action.key] = Row(action.value, version, create, revision)
                results.append(None)
            case "delete":
                if row is not None:
                    changes[action.key] = None
                results.append(int(row is not None))
            case _:
                raise ValueError(f"no such action: {action.name}")
    return Response(succeeded, tuple(results)), changes


def step(state: State, request: Request) -> tuple[State, Response]:
    """The model for searches: without revisions, and with hashable states."""
    rows = dict(state)
    response, changes = run(request, rows.get)
    if not changes:
        return state, response
    rows |= {key: row for key, row in changes.items() if row is not None}
    gone = {key for key, row in changes.items() if row is None}
    return tuple(sorted(item for item in rows.items() if item[0] not in gone)), response


def without_revisions(
    request: Request, response: Response | None
) -> tuple[Request, Response | None]:
    """Convert an operation for `step`, which cannot evaluate revision comparisons.

    The response decides them, so only the executed branch is kept. With no response, the branch may
    or may not have run.
    """
    plain = None
    if response is not None:
        results = (row._replace(create=0, mod=0) if isinstance(row, Row) else row
                   for row in response.results)  # fmt: skip
        plain = Response(response.succeeded, tuple(results))
    if all(compare.target != "mod" for compare in request.compare):
        return request, plain
    assert not any(each.name != "get" for each in request.failure), "two outcomes that write"
    if plain is None or plain.succeeded:
        return Request(success=request.success), plain
    return Request(success=request.failure), plain._replace(succeeded=True)


def groups(requests: Iterable[Request]) -> dict[bytes, bytes]:
    """Map each key to the smallest key that transactions connect it to.

    Connected keys must be checked together; separate groups can be checked independently.
    """
    parent: dict[bytes, bytes] = {}

    def root(key: bytes) -> bytes:
        while parent[key] != key:
            parent[key] = parent[parent[key]]
            key = parent[key]
        return key

    for request in requests:
        keys = sorted(request.keys)
        for key in keys:
            parent.setdefault(key, key)
        for key in keys[1:]:
            low, high = sorted((root(keys[0]), root(key)))
            parent[high] = low
    return {key: root(key) for key in parent}
