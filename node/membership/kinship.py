"""Whether two clusters continue the same one, and which of them takes precedence.

A forced or restored cluster is either a *recovery*, which replaces its original, or a *copy*, which
runs beside it. Only its addresses tell them apart. Every function here compares two descriptions,
so that both clusters reach the same verdict. See "Two clusters from the same data" in
docs/self-repair.md.
"""

from __future__ import annotations

from esker.node.apply.members import urls_of
from esker.node.membership.peers import Description


def are_related(one: Description, other: Description) -> bool:
    """The tokens may differ, because etcd has taught its users to restore with a new one."""
    is_same_restore = one.source and (one.source, one.token) == (other.source, other.token)
    return bool(one.cluster == other.cluster or is_same_restore or _share_a_past(one, other))


def takes_precedence(one: Description, other: Description) -> bool:
    """A restore that has never had a leader ranks last, so it does not stop a running cluster."""

    def rank(state: Description, rival: Description) -> tuple[int, ...]:
        size = _started(state)
        return size > 0, _recency(state, rival), size, state.index, state.cluster, state.origin

    return rank(one, other) > rank(other, one)


def supersedes(one: Description, other: Description) -> bool:
    """Whether `one` is a later recovery of `other`, and has several members again."""
    return _recency(one, other) > _recency(other, one) and are_related(one, other)


def has_recovered(one: Description, other: Description) -> bool:
    """Whether either of two related clusters is a recovery. Otherwise they only have equal IDs."""
    return bool(one.dropped_urls or other.dropped_urls or _share_a_past(one, other))


def share_an_ancestor(one: Description, other: Description) -> bool:
    """A cluster that was never recovered is its own ancestor."""
    return (one.ancestor or one.origin) == (other.ancestor or other.origin) != 0


def _share_a_past(one: Description, other: Description) -> bool:
    if share_an_ancestor(one, other):
        return True
    return any(
        _was_restored_over(first, second) or _has_left(first, second)
        for first, second in ((one, other), (other, one))
    )


def _was_restored_over(new: Description, old: Description) -> bool:
    """Whether `new` was restored from `old`'s data, at the address of a member that `old` had at
    that time. The snapshot need not have listed that member.

    An address that either cluster has taken later proves nothing, because addresses are reused.
    One without a time was taken before an upgrade, so it counts as earlier than any restore.
    """
    if not new.root or new.root != (old.root or old.ancestor or old.origin):
        return False
    taken = urls_of(each for each in old.members if each.name).intersection(new.restored_at)
    return any(old.started_at.get(url, 0) < new.restored_at[url] for url in taken)


def _has_left(new: Description, old: Description) -> bool:
    """Whether the addresses alone show that `new` was recovered from `old`, or from its original.

    A snapshot from etcd names no ancestor. One shared address proves nothing, so each cluster must
    know one of the other's.
    """
    know_each_other = new.dropped_urls & old.urls and new.urls & old.urls.union(old.former_urls)
    return bool(know_each_other or (new.dropped_urls and new.former_urls == old.former_urls))


def _recency(state: Description, rival: Description) -> int:
    """0 unless the cluster was recovered and has several members again. Higher is later."""
    is_recovery = state.former_urls or _was_restored_over(state, rival)
    return state.origin if is_recovery and _started(state) > 1 else 0


def _started(state: Description) -> int:
    return sum(1 for member in state.members if member.name)
