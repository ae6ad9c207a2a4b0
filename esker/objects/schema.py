"""The names and types of the fields of Kubernetes' built-in kinds, by field number.

`schema.txt` has one line per protobuf message:

    apps.v1.Deployment 1:metadata:meta.v1.ObjectMeta 2:spec:DeploymentSpec 3:status:DeploymentStatus

A type is a scalar's letter or a message, whose package is omitted if it is the same. `*` before it
marks a list, and `=` a map from strings. Kubernetes never reuses a field number, so the table also
fits older releases; fields of newer ones are shown by number. To regenerate it:

    python -m tests.unit.objects.make_schema $(which kube-apiserver) > esker/objects/schema.txt
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

STRING, BYTES, INTEGER, BOOLEAN, DOUBLE = "s", "y", "i", "b", "d"
LIST, MAP = "*", "="
OBJECT_META = "meta.v1.ObjectMeta"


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
