"""The names and types of the fields of Kubernetes' built-in kinds, by field number.

`schema.txt` has one line per protobuf message:

    apps.v1.Deployment 1:metadata:meta.v1.ObjectMeta 2:spec:DeploymentSpec 3:status:DeploymentStatus

A type is a scalar's letter or a message, whose package is omitted if it is the same. `*` before it
marks a list, and `=` a map from strings. Kubernetes never reuses a field number, so the table also
fits older releases; fields of newer ones are shown by number. To regenerate it:

    python -m esker.objects.schema $(which kube-apiserver) > esker/objects/schema.txt
"""

from __future__ import annotations

import re
import sys
import zlib
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

STRING, BYTES, INTEGER, BOOLEAN, DOUBLE = "s", "y", "i", "b", "d"
LIST, MAP = "*", "="
OBJECT_META = "meta.v1.ObjectMeta"

_SCALARS = {1: DOUBLE, 3: INTEGER, 5: INTEGER, 8: BOOLEAN, 9: STRING, 12: BYTES}
"""By `FieldDescriptorProto.Type`."""
_REPEATED = 3
_NEVER_STORED = re.compile(r"(admission|authentication|authorization|imagepolicy|apidiscovery)\.")


class Field(NamedTuple):
    """`type` is a scalar's letter or a message's full name. `container` is LIST, MAP or empty."""

    name: str
    type: str
    container: str = ""


@cache
def _lines() -> dict[str, str]:
    lines = Path(__file__).with_suffix(".txt").read_text().splitlines()
    return {name: rest for name, _, rest in (line.partition(" ") for line in lines)}


@cache
def fields_of(message: str) -> Mapping[int, Field]:
    """Return the fields of a message in the table.

    >>> fields_of("apps.v1.Deployment")[2]
    Field(name='spec', type='apps.v1.DeploymentSpec', container='')
    """
    fields = {}
    for word in _lines()[message].split():
        number, name, marked = word.split(":")
        bare = marked.lstrip(LIST + MAP)
        local = len(bare) > 1 and "." not in bare
        full = f"{message.rpartition('.')[0]}.{bare}" if local else bare
        fields[int(number)] = Field(name, full, marked.removesuffix(bare))
    return fields


def fields_of_kind(api_version: str, kind: str) -> Mapping[int, Field]:
    """Return the top-level fields of a kind. An unknown kind has only its metadata."""
    group, _, version = api_version.rpartition("/")
    package = group.partition(".")[0] if group.endswith(".k8s.io") else group
    package = {"": "core", "internal": "apiserverinternal"}.get(package, package)
    message = f"{package}.{version}.{kind}"
    return fields_of(message) if message in _lines() else {1: Field("metadata", OBJECT_META)}


def generate(program: bytes) -> Iterator[str]:
    """Yield the table's lines, from the descriptors embedded in kube-apiserver 1.34 or earlier."""
    messages = {
        _short(f"{file.package}.{message.name}"): message
        for file in _descriptors(program)
        for message in file.message_type
    }
    pending = [
        name
        for name, message in messages.items()
        if any(_short(field.type_name) == OBJECT_META for field in message.field[:1])
        and not _NEVER_STORED.match(name)
    ]
    lines: dict[str, str] = {}
    while pending:
        name = pending.pop()
        if name in lines:
            continue
        words = [name]
        for field in messages[name].field:
            container, full = _type_of(field, messages[name])
            pending += [full] if full in messages else []
            local = full.removeprefix(name.rpartition(".")[0] + ".")
            words.append(f"{field.number}:{field.name}:{container}{local}")
        lines[name] = " ".join(words)
    yield from sorted(lines.values())


def _type_of(field: Any, message: Any) -> tuple[str, str]:
    """Return a field's container and type. Protobuf stores a map as a list of entries."""
    for entry in message.nested_type:
        if field.type_name.endswith(f".{message.name}.{entry.name}"):
            return MAP, _type_of(entry.field[1], entry)[1]
    container = LIST if field.label == _REPEATED else ""
    return container, _SCALARS.get(field.type) or _short(field.type_name)


def _short(name: str) -> str:
    """Keep the last three parts of a name: group, version and message."""
    return ".".join(name.split(".")[-3:])


def _descriptors(program: bytes) -> Iterator[Any]:
    """Yield Kubernetes' FileDescriptorProtos, which Go's protobuf generator embeds gzipped."""
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    for found in re.finditer(b"\x1f\x8b\x08\0\0\0\0\0\x02\xff", program):
        try:
            data = zlib.decompressobj(31).decompress(
                program[found.start() : found.end() + (1 << 20)]
            )
        except zlib.error:  # The magic number occurred by chance.
            continue
        if b"k8s.io/" in data[:16]:
            yield FileDescriptorProto.FromString(data)


if __name__ == "__main__":
    print(*generate(Path(sys.argv[1]).read_bytes()), sep="\n")
