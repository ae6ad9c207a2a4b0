"""Finds the fields that differ between two revisions of a value, and who changed them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, zip_longest
from typing import Any, Literal, NamedTuple

from esker.objects.display import leaf_text, one_line
from esker.objects.secrets import hide, hide_name, is_harmless
from esker.objects.values import Decoded, Item, Path, at, decode, items_at, text_at

CHANGES_MAX = 200
"""Only this many changed fields are reported."""
REORDERED_BYTES_MAX = 1 << 16
"""Longer text is not checked for reordering."""
ABSENT = "(none)"

_ATTRIBUTED_MAX = 10
"""Writers are looked up for this many fields. Each lookup may scan all of managedFields."""
_BOOKKEEPING = frozenset(
    ("metadata", name) for name in ("managedFields", "generation", "resourceVersion")
)
"""The API server changes these as a side effect of other changes."""
_SEPARATORS = re.compile(r"[\n,;|&] ?")
_NAMES = ("name",), ("type",)
_IDENTITIES = *_NAMES, ("id",), ("uid",), ("key",), ("targetRef", "name"), ("ip",), ("host",)
"""Fields that tell the items of a list apart, in order of preference."""
_MISSING = object()
"""Stands for a missing field. It equals no value, and is displayed as ABSENT."""


class FieldChange(NamedTuple):
    """One field's old and new value, for display. A missing field is ABSENT."""

    path: str
    old: str
    new: str


class Difference(NamedTuple):
    """One field's old and new value, as decoded. The path of a value without fields is empty."""

    path: Path
    old: Any
    new: Any


class Comparison(NamedTuple):
    """How a value changed.

    - `summary`: one line, such as `autoscaler changed spec.replicas`.
    - `writers`: the Kubernetes field managers that made the change, if known.
    - `changes`: at most CHANGES_MAX fields, or lines of a text. Empty for opaque values.
    """

    kind: Literal["unchanged", "reordered", "updated"]
    summary: str
    writers: list[str]
    changes: list[FieldChange]


class Revision:
    """A value that is decoded once, to be compared with its predecessor and its successor."""

    def __init__(self, value: bytes, *, reveal: bool = False) -> None:
        self.value = value
        self.decoded = decode(value)
        self._reveal = reveal

    def differences(self, before: Revision) -> list[Difference]:
        """Return what changed since `before`; nothing if at most the order of parts changed.

        The values are not hidden: display them with `show`.
        """
        if self.value == before.value or _reordered_text(before.decoded, self.decoded):
            return []
        found = _differences(before.decoded.data, self.decoded.data, (), self.decoded.is_object)
        return list(islice(found, CHANGES_MAX))

    def show(self, content: Any, path: Path = ()) -> str:
        """Return a part of this value as one line, hidden unless this revision is revealed."""
        if content is _MISSING:
            return ABSENT
        if not self._reveal:
            content = hide(content, path, is_object=self.decoded.is_object)
        return leaf_text(content)

    def writers(self, before: Revision, paths: Iterable[Path]) -> list[str]:
        """Return the field managers that changed these fields.

        The API server makes a writer the owner of the fields that it changes, and records the time
        to the second. So the writer is an owner; if there are several, or none because the field
        was removed, it is the one whose entry changed.
        """
        entries = items_at(self.decoded.data, "metadata", "managedFields")[:CHANGES_MAX]
        earlier = items_at(before.decoded.data, "metadata", "managedFields")[:CHANGES_MAX]
        touched = [entry for entry in entries if entry not in earlier]
        found: list[Any] = []
        for path in islice(paths, _ATTRIBUTED_MAX):
            owners = [entry for entry in entries if _owns(at(entry, "fieldsV1"), path)]
            found += [entry for entry in owners if entry in touched] or owners or touched
        names = {one_line(text_at(entry, "manager"), 128) for entry in found or touched}
        return sorted(names - {""})


def compare(before: bytes, after: bytes, *, reveal: bool = False) -> Comparison:
    """Compare two values of a key. Contents are hidden unless `reveal` is set. Never raises.

    >>> compare(b'{"a": {"b": 1}, "c": 3}', b'{"a": {"b": 2}, "c": 3}').changes
    [FieldChange(path='a.b', old='1', new='2')]
    """
    return compare_revisions(*(Revision(value, reveal=reveal) for value in (before, after)))


def compare_revisions(old: Revision, new: Revision) -> Comparison:
    if old.value == new.value:
        return Comparison("unchanged", "the value did not change", [], [])
    found = new.differences(old)
    writers = new.writers(old, [each.path for each in found])
    if not found:
        return Comparison("reordered", f"only {reordered_part(old, new)} changed", writers, [])
    if found[0].path:
        changes = [
            FieldChange(path_text(path), old.show(before, path), new.show(after, path))
            for path, before, after in found
        ]
        fields = listed([change.path for change in changes])
        summary = f"{listed(writers)} changed {fields}" if writers else f"{fields} changed"
        return Comparison("updated", summary, writers, changes)
    if old.decoded.format == new.decoded.format == "text":
        return Comparison("updated", "the text changed", [], _changed_lines(old, new))
    sizes = f"{len(old.value):,} to {len(new.value):,} bytes"
    return Comparison("updated", f"the {new.decoded.format} value changed ({sizes})", [], [])


def reordered_part(old: Revision, new: Revision) -> str:
    """Name what changed between two different values that have no differences."""
    if any(at(old.decoded.data, *path) != at(new.decoded.data, *path) for path in _BOOKKEEPING):
        return "managedFields or the order of items"
    return "the order of the fields or items"


def path_text(path: Path) -> str:
    """
    >>> path_text(("status", "conditions", Item("Ready", "Ready"), "reason"))
    'status.conditions[Ready].reason'
    """
    text = "".join(
        f"[{part.label}]" if isinstance(part, Item) else f".{hide_name(part)}" for part in path
    )
    return one_line(text.removeprefix("."), 200)


def listed(words: Sequence[str], shown: int = 3) -> str:
    """
    >>> listed("ab"), listed("abcde")
    ('a and b', 'a, b, c and 2 more')
    """
    parts = [*words[:shown], f"{len(words) - shown:,} more"] if len(words) > shown else words
    return " and ".join(filter(None, [", ".join(parts[:-1]), *parts[-1:]]))


def _differences(old: Any, new: Any, path: Path, is_object: bool) -> Iterator[Difference]:
    if (type(old) is type(new) and old == new) or (is_object and path in _BOOKKEEPING):
        return
    if isinstance(old, list) and isinstance(new, list):
        for item, before, after in _aligned(old, new, path, is_object):
            if before is _MISSING or after is _MISSING:
                yield Difference((*path, item), before, after)
            else:
                yield from _differences(before, after, (*path, item), is_object)
        return
    # Descend into a new or removed dict too: `labels.app` says more than `labels`.
    if isinstance(old, dict) and old and new is _MISSING:
        new = {}
    elif isinstance(new, dict) and new and old is _MISSING:
        old = {}
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old | new:
            pair = old.get(name, _MISSING), new.get(name, _MISSING)
            yield from _differences(*pair, (*path, name), is_object)
    else:
        yield Difference(path, old, new)


def _aligned(
    old: list[Any], new: list[Any], path: Path, is_object: bool
) -> Iterator[tuple[Item, Any, Any]]:
    """Pair each item with its later version, so that an insertion or a move changes no others."""
    for field in _IDENTITIES:
        before, after = (_index_by(field, items) for items in (old, new))
        if (len(before), len(after)) != (len(old), len(new)):
            continue
        for identity, index in (before | after).items():
            is_named = is_object and field in _NAMES
            is_named = is_named and is_harmless(identity, (*path, Item(), *field), is_object=True)
            yield (
                Item(str(identity), str(identity if is_named else index)),
                old[before[identity]] if identity in before else _MISSING,
                new[after[identity]] if identity in after else _MISSING,
            )
        return
    removed, added = _unmatched(old, new), _unmatched(new, old)
    if len(removed) == len(added):
        for was, index in zip(removed, added, strict=True):
            yield Item(str(index), str(index)), old[was], new[index]
    else:
        yield from ((Item(str(index), str(index)), old[index], _MISSING) for index in removed)
        yield from ((Item(str(index), str(index)), _MISSING, new[index]) for index in added)


def _index_by(field: Path, items: list[Any]) -> dict[str | int, int]:
    identities = (at(item, *field) for item in items)
    return {each: index for index, each in enumerate(identities) if isinstance(each, str | int)}


def _unmatched(items: list[Any], others: list[Any]) -> list[int]:
    """Return the indexes of the items that have no equal among `others`."""
    available = Counter(map(_normalized, others))
    unmatched = []
    for index, content in enumerate(map(_normalized, items)):
        available[content] -= 1
        if available[content] < 0:
            unmatched.append(index)
    return unmatched


def _normalized(data: Any) -> int:
    """Return a hash that does not depend on the order of fields and items."""
    if isinstance(data, dict):
        return hash(frozenset((name, _normalized(value)) for name, value in data.items()))
    if isinstance(data, list):
        return hash(tuple(sorted(map(_normalized, data))))
    return hash(repr(data))


def _reordered_text(old: Decoded, new: Decoded) -> bool:
    return (
        old.format == new.format == "text"
        and len(old.data) == len(new.data) <= REORDERED_BYTES_MAX
        and sorted(_SEPARATORS.split(old.data)) == sorted(_SEPARATORS.split(new.data))
    )


def _owns(fields: Any, path: Path) -> bool:
    """Return whether a FieldsV1 tree covers a path. An empty node covers everything below it."""
    if not isinstance(fields, dict) or not path:
        return fields is not None
    if isinstance(path[0], Item):
        named = [value for name, value in fields.items() if f'"{path[0]}"' in name]
        children = named or (list(fields.values()) if path[0].label.isdecimal() else [])
    else:
        children = [fields.get(f"f:{path[0]}")]
    return any(child == {} or _owns(child, path[1:]) for child in children)


def _changed_lines(old: Revision, new: Revision) -> list[FieldChange]:
    """Pair the lines that only one of two texts has. Unlike a diff, this takes linear time."""
    before, after = (each.decoded.data.splitlines() for each in (old, new))
    kept = set(before) & set(after)
    removed, added = (
        [(number, line) for number, line in enumerate(lines, 1) if line not in kept][:CHANGES_MAX]
        for lines in (before, after)
    )
    return [
        FieldChange(f"line {new_number or old_number}", old.show(old_line), new.show(new_line))
        for (old_number, old_line), (new_number, new_line) in zip_longest(
            removed, added, fillvalue=(0, _MISSING)
        )
    ]
