"""Strategies for the JSON bodies of requests, from the usual to the damaged."""

from __future__ import annotations

import json
from base64 import b64encode, urlsafe_b64encode
from typing import Any

from hypothesis import strategies as st

from esker.protocol.fields import FieldKind, camel_case, fields_of

INTS = st.one_of(
    st.integers(-3, 12),
    st.sampled_from([2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 2**64, 2**31, -(2**31) - 1]),
    st.integers(-(10**20), 10**20),
)
NUMBER_TEXTS = st.sampled_from(
    ["", "-", "0", "-0", "00", "007", "+1", " 1", "1 ", "1.0", "1.5", "1e1", "1e-1", "1e99", "0x1"]
) | st.sampled_from(
    [
        "1E400000000",
        "1e" + "9" * 30,
        "0e-" + "9" * 30,
        "1_0",
        "٣",
        "many",
        "9" * 19,
        "9" * 20,
        "-" + "9" * 19,
    ]
)
NUMBERS = st.one_of(
    INTS, INTS.map(str), NUMBER_TEXTS, st.sampled_from([1.0, 1.5, -0.0, 1e3, 1e19, True, None])
)
BYTES = st.binary(max_size=7)
BASE64 = st.one_of(
    BYTES.map(lambda b: b64encode(b).decode()),
    BYTES.map(lambda b: urlsafe_b64encode(b).decode()),
    BYTES.map(lambda b: b64encode(b).decode().rstrip("=")),
    st.sampled_from(
        ["%%%", "YQ=*", "a", "YR==", "YQ==YQ==", "=YQ=", "====", "Y\nQ==", "é", "-_+/"]
    ),
    st.sampled_from([None, 5, True, [], {}]),
)
TEXTS = st.one_of(
    st.text(max_size=6),
    st.sampled_from(["\0", "\ud800", "\U0001f600", "a" * 300, "http://127.0.0.1:1", "root"]),
    st.sampled_from([None, 5, True, [], {}]),
)
BOOLS = st.sampled_from([True, False, True, None, 1, 0, "true", "false"])


def enums(names: Any) -> st.SearchStrategy[Any]:
    return st.one_of(st.sampled_from([*names.__members__, "SIDEWAYS", "none", ""]), NUMBERS)


def values(field: Any, depth: int) -> st.SearchStrategy[Any]:
    one: st.SearchStrategy[Any]
    match field.kind:
        case FieldKind.BYTES:
            one = BASE64
        case FieldKind.BOOL:
            one = BOOLS
        case FieldKind.STRING:
            one = TEXTS
        case FieldKind.ENUM:
            one = enums(field.of)
        case FieldKind.MESSAGE:
            one = objects(field.of, depth - 1) if depth else st.just({})
        case _:
            one = NUMBERS
    if field.repeated:
        return st.one_of(st.lists(one, max_size=3), st.sampled_from([None, {}, 5, [None], [5]]))
    return one


def usual(field: Any, depth: int) -> st.SearchStrategy[Any]:
    """The forms that clients usually send."""
    match field.kind:
        case FieldKind.BYTES:
            return BYTES.map(lambda b: b64encode(b).decode())
        case FieldKind.BOOL:
            return st.booleans()
        case FieldKind.STRING:
            one = st.text(max_size=5)
            return st.lists(one, max_size=3) if field.repeated else one
        case FieldKind.ENUM:
            return st.one_of(st.sampled_from(list(field.of.__members__)), st.integers(0, 4))
        case FieldKind.MESSAGE:
            one = objects(field.of, depth - 1, usual) if depth else st.just({})
            return st.lists(one, max_size=3) if field.repeated else one
    return st.one_of(st.integers(-1, 2**63 - 1), st.integers(-1, 2**63 - 1).map(str))


def objects(message: type, depth: int = 2, of: Any = values) -> st.SearchStrategy[dict[str, Any]]:
    named: dict[str, st.SearchStrategy[Any]] = {}
    for field in fields_of(message):
        named[field.name] = of(field, depth)
        if of is values:
            named.setdefault(camel_case(field.name), of(field, depth))
    if of is values:
        named["colour"] = st.sampled_from(["red", None, {"x": [1, 2]}, 1.5, "\ud800"])
    if not named:
        return st.just({})
    return st.lists(st.sampled_from(sorted(named)), max_size=5, unique=True).flatmap(
        lambda names: st.fixed_dictionaries({name: named[name] for name in names})
    )


def texts(message: type) -> st.SearchStrategy[bytes]:
    whole = st.one_of(objects(message, of=usual), objects(message)).flatmap(
        lambda value: st.sampled_from([(",", ":"), (", ", ": "), ("\n,\t", " :\r")]).map(
            lambda separators: json.dumps(value, separators=separators).encode()
        )
    )
    return st.one_of(whole, st.builds(damage, whole, st.integers(0, 999), st.binary(max_size=2)))


def damage(body: bytes, place: int, bits: bytes) -> bytes:
    """Overwrite some bytes in the middle, or append them."""
    place %= len(body) + 1
    return body[:place] + bits + body[place + 1 :]
