"""Hides the contents of values, so that reports can be pasted into tickets.

A secret can be anywhere and look like anything, so everything is hidden except:

- field names that are made of words. A map may be keyed by tokens or connection strings;
- contents that cannot be a credential: booleans, timestamps, small numbers, IP addresses and a
  fixed list of states;
- the fields that identify a Kubernetes object and its state, if they have the expected form.

What is hidden is replaced by its size.
"""

from __future__ import annotations

import hashlib
import os
import re
from typing import Any

from esker.objects.values import Item, Path

_STATES = frozenset(
    (
        *("", "true", "false", "yes", "no", "on", "off", "none", "null", "unknown", "ok", "error"),
        *("pending", "starting", "running", "stopping", "stopped", "succeeded", "failed", "done"),
        *("ready", "healthy", "unhealthy", "up", "down", "active", "idle", "enabled", "disabled"),
        *("leader", "follower", "primary", "replica", "standby", "always", "never", "tcp", "udp"),
    )
)
_IS_HARMLESS = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:?\d\d)?"
    r"|\d{1,3}(\.\d{1,3}){3}(:\d{1,5}|/\d\d?)?",
    re.ASCII,
).fullmatch
"""Matches timestamps and IPv4 addresses."""
_IS_SMALL_NUMBER = re.compile(r"-?\d{1,3}(\.\d{1,2})?(%|ms|[smh]|[KMG]i?)?", re.ASCII).fullmatch
"""Too short for a PIN. It may have a unit."""
_IS_WORDS = re.compile(
    r"[#$@]?[A-Za-z_./ -]*+(\d{1,3}+(?!\d)[A-Za-z_./ -]*+){0,2}", re.ASCII
).fullmatch
_LOOKS_RANDOM = re.compile(r"(?:[A-Z]++[a-z]{1,2}+(?![a-z])){3}|[A-Z\d]{16}|[a-z\d]{30}").search
_HASH_KEY = os.urandom(16)
"""Without a key, a guess at a short secret could be checked against its hash."""
_NAME_LENGTH_MAX = 128
_PATH_PARTS = 5
"""The patterns below look at no more than the last parts of a path."""

_OBJECT_FIELDS = [
    (re.compile(field).fullmatch, re.compile(form, re.ASCII).fullmatch)
    for field, form in (
        (
            r"apiVersion|kind|source\.component|reporting(Component|Controller)|spec\.nodeName"
            r"|metadata\.(name|namespace|generateName|uid|finalizers\[])"
            r"|(metadata\.ownerReferences\[]|involvedObject|regarding|.*\.targetRef)"
            r"\.(apiVersion|kind|name|namespace|uid)"
            r"|.*\.(containers|initContainers|containerStatuses)\[]\.(name|image)"
            r"|.*\.(env|ports|volumes|volumeMounts)\[]\.name",
            r"[\w./:-]{1,253}",
        ),
        (
            r"reason|type|status\.(phase|reason)|.*\.conditions\[]\.(type|reason)",
            r"([A-Z]{1,4}[a-z]{1,20}){1,8}",
        ),
        (
            r"metadata\.generation|.*\.(observedGeneration|port|\w+Port|replicas|\w+Replicas)",
            r"\d+",
        ),
    )
]
"""The paths in a Kubernetes object that are shown, each with the form that it must have."""


def hide(data: Any, path: Path = (), *, is_object: bool) -> Any:
    """Return a copy of decoded data, found at `path` in a value, that is safe to show.

    >>> hide({"user": "ann", "pin": 4711, "replicas": 3, "state": "running"}, is_object=False)
    {'user': '<3 bytes>', 'pin': '<number>', 'replicas': 3, 'state': 'running'}
    """
    if isinstance(data, dict):
        return {
            hide_name(name): hide(value, (*path, name), is_object=is_object)
            for name, value in data.items()
        }
    if isinstance(data, list):
        return [hide(item, (*path, Item()), is_object=is_object) for item in data]
    if is_harmless(data, path, is_object=is_object):
        return data
    if isinstance(data, int | float):
        return "<number>"
    size = len(data if isinstance(data, bytes) else data.encode(errors="replace"))
    return "<1 byte>" if size == 1 else f"<{size:,} bytes>"


def is_harmless(leaf: Any, path: Path, *, is_object: bool) -> bool:
    """Return whether a string, number or bytes field may be shown."""
    if leaf is None or leaf == b"":
        return True
    if not isinstance(leaf, str | int | float):
        return False
    text = str(leaf)
    if text.lower() in _STATES or _IS_HARMLESS(text):
        return True
    # The bytes of a secret are often stored as a list of numbers, or as a map by index.
    is_indexed = bool(path) and (isinstance(path[-1], Item) or path[-1].isdecimal())
    if _IS_SMALL_NUMBER(text) and not is_indexed:
        return True
    if not is_object:
        return False
    field = "".join(
        "[]" if isinstance(part, Item) else "." + part[:_NAME_LENGTH_MAX].replace(".", "_")
        for part in path[-_PATH_PARTS:]
    ).removeprefix(".")
    return any(is_field(field) and has_form(text) for is_field, has_form in _OBJECT_FIELDS)


def hide_name(name: str) -> str:
    """Replace a field name that may be a secret with a hash, which still tells names apart.

    >>> hide_name("lastHeartbeatTime"), hide_name("AKIAIOSFODNN7EXAMPLE")[:6]
    ('lastHeartbeatTime', '<name ')
    """
    if len(name) <= _NAME_LENGTH_MAX and _IS_WORDS(name) and not _LOOKS_RANDOM(name):
        return name
    if _IS_HARMLESS(name):
        return name
    digest = hashlib.blake2s(name.encode(errors="replace"), digest_size=6, key=_HASH_KEY)
    return f"<name {digest.hexdigest()}>"
