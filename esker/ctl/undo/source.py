"""Finds the keys as they were, in the history or in a backup, and makes the plan from them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, unb64
from esker.ctl.moments import Moment
from esker.ctl.options import fail
from esker.ctl.progress import ProgressBar, counting
from esker.ctl.times import revision_at
from esker.ctl.undo.plan import Call, Pair, Plan, Span, make_plan, read_pairs

_ATTEMPTS = 3
"""How often the current keys are read if compactions keep overtaking the read."""


class Target(NamedTuple):
    """The point to go back to. `backup` is a destination, used if the history is compacted.

    With a `generation`, only the backup is used: the cluster may have been restored since, so that
    the same revision means something else in its history.
    """

    moment: Moment
    backup: str
    generation: str


def plan_undo(
    client: Client, call: Call, span: Span, target: Target, *, drop_leases: bool
) -> tuple[int, Plan]:
    """Return the target's revision and the plan. `call` is `client.call` with retries.

    Raises CallError, or a ClickException if the target is not available.
    """
    header = read_header(client.call, span)  # Without retries, so a wrong endpoint fails fast.
    if not target.generation:
        revision = revision_at(client, target.moment, target.backup or None)
        if revision > (current := int(read_header(call, span)["revision"])):
            fail(f"revision {revision} is in the future: the cluster is at revision {current}")
        if plan := _compare(call, span, read_pairs(call, span, revision), drop_leases=drop_leases):
            return revision, plan
        if not target.backup:
            fail(
                f"revision {revision} has been compacted, and the oldest one available is"
                f" {_oldest_revision(call, span)}. To go back further, pass --backup DESTINATION"
            )
        target = target._replace(moment=revision)
    revision, old = _read_backup(target, span, int(header["cluster_id"]))
    for _ in range(_ATTEMPTS):
        if plan := _compare(call, span, old, drop_leases=drop_leases):
            return revision, plan
    raise click.ClickException("the cluster compacts faster than these keys can be read")


def read_header(call: Call, span: Span, revision: int = 0) -> Mapping[str, Any]:
    """Return the header of a cheap linearizable read that whoever may read `span` may make."""
    request = {"key": span["key"], "count_only": True, "revision": revision}
    return dict(call("kv/range", request)["header"])


def _compare(call: Call, span: Span, old: Iterable[Pair], *, drop_leases: bool) -> Plan | None:
    """Compare `old` with the current keys. Return None if either side has been compacted."""
    try:
        with counting("keys read") as progress:
            new = read_pairs(call, span, int(read_header(call, span)["revision"]))
            sides = _counted(old, progress), _counted(new, progress)
            return make_plan(call, *sides, drop_leases=drop_leases)
    except CallError as error:
        if not _is_compacted(error):
            raise
        return None


def _counted(pairs: Iterable[Pair], progress: ProgressBar) -> Iterator[Pair]:
    for number, pair in enumerate(pairs, 1):
        if number % 1000 == 0:
            progress.advance(1000)
        yield pair


def _read_backup(target: Target, span: Span, cluster_id: int) -> tuple[int, list[Pair]]:
    """Return the target's revision and its pairs in key order. Raises BackupError."""
    # Imported lazily: loading these takes longer than most commands.
    from esker.ctl.backup.catalog import Catalog
    from esker.ctl.backup.rebuild import keys_at
    from esker.ctl.protobuf import to_dict
    from esker.mvcc.kv import KeyValue
    from esker.node.codec.descriptors import protobuf_class

    catalog = Catalog.read(target.backup, target.generation)
    point = catalog.locate(target.moment, cluster_id=None if target.generation else cluster_id)
    click.echo(f"Reading {point} from the backup.", err=True)
    found = keys_at(catalog, point, unb64(span["key"]), unb64(span.get("range_end", "")))
    parse = protobuf_class(KeyValue).FromString
    return point.revision, [to_dict(KeyValue, parse(found.pop(key))) for key in sorted(found)]


def _is_compacted(error: CallError) -> bool:
    return error.message.endswith("required revision has been compacted")


def _oldest_revision(call: Call, span: Span) -> int:
    """Return the oldest readable revision. etcd's error does not name it, so this bisects."""

    def is_readable(revision: int) -> bool:
        try:
            read_header(call, span, revision)
        except CallError as error:
            if not _is_compacted(error):
                raise
            return False
        return True

    current = int(read_header(call, span)["revision"])
    return bisect_left(range(current), True, lo=1, key=is_readable)
