"""Generates `esker/objects/schema.txt`. `schema.py` there has the format and the command."""

from __future__ import annotations

import re
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto

from esker.objects.schema import BOOLEAN, BYTES, DOUBLE, INTEGER, LIST, MAP, OBJECT_META, STRING

_SCALARS = {1: DOUBLE, 3: INTEGER, 5: INTEGER, 8: BOOLEAN, 9: STRING, 12: BYTES}
"""By `FieldDescriptorProto.Type`."""
_REPEATED = 3
_NEVER_STORED = re.compile(r"(admission|authentication|authorization|imagepolicy|apidiscovery)\.")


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
