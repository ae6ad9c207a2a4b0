"""Fast functions that read and write the JSON of a message, generated from its table of fields.

msgspec does the work in C on a *form* of the message. A form is a class with the same fields, but
with the types that JSON uses. For example, `lease` is a number or a text in the form for reading a
`PutRequest`, and each 64-bit number is a text in the form for writing a `KeyValue`. Generated
functions copy the fields between a message and its form:

    def read_PutRequest(m):
        return PutRequest(m.key, m.value, v if type(v := m.lease) is int else int64(v), ...)

    def write_AlarmMember(m):
        return AlarmMemberForm(str(v) if (v := m.memberID) else 0, name_AlarmType(m.alarm))

So a new field in the table is read and written without new code here.

A form for reading refuses fields that it does not know, so a body that it accepts has exactly one
meaning. `node.codec.json_reader` reads all other bodies. If both accept a body, they return the
same message. A oneof is a group of fields of which at most one may be present.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

from esker.node.api.fields import BOUNDS, Field, FieldKind, fields_of
from esker.node.api.messages import TxnResponse

UNUSUAL = (msgspec.DecodeError, ValueError, KeyError, RecursionError)
"""The errors that a reader raises for a body in an unusual form. `node.codec.json_reader` may
still accept the body.
"""


def _number(kind: FieldKind) -> Callable[[str], int]:
    low, high = BOUNDS[kind]

    def read(text: str) -> int:
        # 20 digits are enough for every valid number. int() of a long text takes quadratic time.
        value = int(text) if len(text) <= 20 else 0
        # int() also accepts " 7", "+7" and "007", which JSON does not.
        if str(value) != text or not low <= value <= high:
            raise ValueError(text)
        return value

    return read


def _json_number(kind: FieldKind) -> Any:
    low, high = BOUNDS[kind]
    # msgspec accepts no larger bound. `json_reader` reads the larger numbers.
    return Annotated[int, msgspec.Meta(ge=low, le=min(high, 2**63 - 1))] | str


_JSON_TYPES: dict[FieldKind, Any] = {
    FieldKind.BYTES: bytes,
    FieldKind.STRING: str,
    FieldKind.BOOL: bool,
    **{kind: _json_number(kind) for kind in BOUNDS},
}

_SCOPE: dict[str, Any] = {
    "raw": msgspec.Raw,
    "int64": _number(FieldKind.INT64),
    "uint64": _number(FieldKind.UINT64),
    "uint32": _number(FieldKind.UINT32),
}
"""The names that the generated functions use: other generated functions, messages and forms."""

_READ_FORMS: dict[type, type] = {}


def _define(source: str) -> None:
    exec(source, _SCOPE)


# -- reading


def reader(message: type) -> tuple[Callable[[bytes], Any], Callable[[Any], Any]]:
    """Return two functions. The first reads JSON into the form of `message`, and the second
    makes the message from the form.
    """
    decode: Callable[[bytes], Any] = msgspec.json.Decoder(_read_form(message)).decode
    return decode, _SCOPE["read_" + message.__name__]


def _read_form(message: Any) -> type:
    if message in _READ_FORMS:
        return _READ_FORMS[message]
    name, fields, empty = message.__name__, fields_of(message), message()
    # An absent member of a oneof is None. So it differs from a member that is present with the
    # value 0 or an empty value.
    defaults = ((f.name, Any, None if f.oneof else getattr(empty, f.name)) for f in fields)
    form = _READ_FORMS[message] = msgspec.defstruct(
        name, defaults, forbid_unknown_fields=True, gc=message.__struct_config__.gc
    )
    # msgspec reads the annotations only when it makes a decoder. Because they are filled in now, a
    # message can contain itself, as a transaction does.
    form.__annotations__.update({f.name: _json_type(f) for f in fields})
    _SCOPE[name] = message
    members = [f"m.{f.name}" for f in fields if f.oneof]
    check = ""
    if members:
        check = f"if ({', '.join(members)}).count(None) < {len(members) - 1}: raise ValueError"
    _define(f"def read_{name}(m):\n {check}\n return {name}({', '.join(map(_read, fields))})")
    return form


def _json_type(field: Field) -> Any:
    if field.kind is FieldKind.MESSAGE:
        form: Any = _read_form(field.of)
        return list[form] if field.repeated else form | None
    json: Any = _JSON_TYPES[field.kind]
    return list[json] if field.repeated else json


def _read(field: Field) -> str:
    """Return the source of the expression that reads one field. In the expression, `m` is the
    form.
    """
    value = f"m.{field.name}"
    item = "i" if field.repeated else value
    match field.kind:
        case FieldKind.BYTES if field.oneof:
            return f'{value} or b""'
        case FieldKind.BYTES | FieldKind.STRING | FieldKind.BOOL:
            return value
        case FieldKind.MESSAGE:
            read = f"read_{field.of.__name__}({item})"
            if not field.repeated:
                return f"{value} and {read}"
        case kind:
            number = kind.name.lower()
            if kind is FieldKind.ENUM:
                number = f"number_{field.of.__name__}"
                _SCOPE[number] = {each.name: each.value for each in field.of}.__getitem__
            zero = " or 0" if field.oneof else ""
            read = f"v if type(v := {item}{zero}) is int else {number}(v)"
    return f"[{read} for i in {value}]" if field.repeated else read


# -- writing


def writer(message: type) -> Callable[..., Any]:
    """Return a function that turns a message into its form, which msgspec encodes. For a
    response with a header, the function takes the header as its second argument.
    """
    name = "write_" + message.__name__
    if name not in _SCOPE:
        _SCOPE[name] = None  # Reserve the name, because a message may contain itself.
        _define_writer(message)
    return _SCOPE[name]  # type: ignore[no-any-return]


def _define_writer(message: Any) -> None:
    name = message.__name__
    fields = sorted(fields_of(message), key=lambda field: field.number)
    # msgspec leaves out a field that has its default value.
    _SCOPE[name + "Form"] = msgspec.defstruct(
        name, [(_name(f), Any, _nothing(f)) for f in fields], omit_defaults=True, gc=False
    )
    header = ", header" if any(f.kind is FieldKind.HEADER for f in fields) else ""
    _define(f"def write_{name}(m{header}): return {name}Form({', '.join(map(_write, fields))})")


def _name(field: Field) -> str:
    return "header" if field.kind is FieldKind.HEADER else field.name


def _nothing(field: Field) -> Any:
    if field.repeated:
        return []
    return {
        FieldKind.BYTES: b"",
        FieldKind.STRING: "",
        FieldKind.BOOL: False,
        FieldKind.JSON: None,
        FieldKind.MESSAGE: None,
    }.get(field.kind, 0)


def _write(field: Field) -> str:
    """Return the source of the expression that writes one field. In the expression, `m` is the
    message.
    """
    value = f"m.{field.name}"
    item = "i" if field.repeated else "v"
    match field.kind:
        case FieldKind.HEADER:
            return "header"
        case FieldKind.BYTES | FieldKind.STRING | FieldKind.BOOL | FieldKind.UINT32:
            return value
        case FieldKind.INT64 | FieldKind.UINT64:
            write = f"str({item})"
        case FieldKind.JSON:
            write = f"raw({item})"
        case FieldKind.ENUM:
            names = f"name_{field.of.__name__}"
            _SCOPE[names] = {each.value: each.name for each in field.of}.get
            write = f"{names}({item}, {item})"  # An unknown number stays a number.
        case FieldKind.MESSAGE:
            writer(field.of)
            write = f"write_{field.of.__name__}({item})"
        case FieldKind.CHOICE:
            _SCOPE[f"write_{field.of.__name__}"] = _choice(field.of)
            write = f"write_{field.of.__name__}({item})"
    if field.repeated:
        return f"[{write} for i in {value}]"
    return f"{write} if (v := {value}) else {_nothing(field)}"


def _choice(message: Any) -> Callable[[Any], dict[str, Any]]:
    """Return a function that writes `message`. The function gets only the member of the oneof
    that is present.
    """
    for field in fields_of(message):
        writer(field.of)
    members = {f.of: (f.name, f"write_{f.of.__name__}") for f in fields_of(message)}

    def write(response: Any) -> dict[str, Any]:
        name, write_member = members[type(response)]
        # Inside a transaction, the header of a response has only the revision. The header of a
        # nested transaction is empty.
        header = {} if type(response) is TxnResponse else {"revision": str(response.revision)}
        return {name: _SCOPE[write_member](response, header)}

    return write
