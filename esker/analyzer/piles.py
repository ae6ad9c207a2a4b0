"""The rules about live data. Each returns a finding, or None if it does not apply.

Many keys are a population, not a pile, as long as something bounds their number: a lease, a
history limit, or the number of things that they belong to.

The remedies stop the growth at its source. None deletes keys behind an application's back.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Callable, Hashable

from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, Finding, counted
from esker.analyzer.groups import Group, Habit, combined
from esker.analyzer.kubernetes import HELM, TERMINATING, ObjectFacts, plural
from esker.analyzer.wording import origins, subject, text_of
from esker.objects.changes import listed
from esker.objects.units import human_bytes, human_duration

MANY_KEYS = 100

VAULT_LEASES_MIN = 500
"""From one path. They must also be most of the live data, or else Vault is just busy."""
_IN_VAULT = re.compile(rb"(.*/sys/)(?:expire/id|token/(?:id|accessor|parent))/").match


def vault_leases(group: Group, database: Database) -> Finding | None:
    """Vault stores up to four keys for each login, under different prefixes."""
    found = _IN_VAULT(next(group.names()))
    if group.habit is not Habit.QUIET or not found:
        return None
    leases, paths = found[1] + b"expire/id/", Counter[bytes]()
    for key, history in database.under(leases):
        if history.live_size:
            paths[(history.example or key).rpartition(b"/")[0]] += history.keys
    if not paths:
        return None
    ((prefix, count),) = paths.most_common(1)
    path, size = text_of(prefix.removeprefix(leases)), group.total.live_size
    is_pile = count >= VAULT_LEASES_MIN and 2 * size > database.total.live_size
    if path.startswith("auth/"):
        what = counted(count, "token")
        remedy = "If a client logs in for every request, have it reuse its token."
    else:
        what = counted(count, "lease")
        remedy = "If a client requests a new secret every time, have it keep and renew one."
    others = f", and {counted(paths.total() - count, 'other lease')}" if len(paths) > 1 else ""
    return Finding(
        Cause.PILE,
        f"Vault stores {what} from {path}{others}.",
        f"{remedy} Vault deletes them as they expire, so a shorter TTL on the role helps too,"
        " though only for new ones."
        " Do not delete these keys or set a quota on them: that leaves orphaned tokens, and"
        " rejects every login, including yours.",
        [f"Their leases are under {text_of(prefix)}/."],
        normal=not (is_pile or database.file.matters(size)),
        kin=found[1],
    )


LONG_SECONDS = 24 * 3600


def long_leases(group: Group, database: Database) -> Finding | None:
    if group.habit is not Habit.QUIET or not database.file.matters(group.total.live_size):
        return None
    ttls = sorted(database.file.leases.get(history.lease, 0) for _, history in group.keys)
    median = ttls[len(ttls) // 2]
    if median <= LONG_SECONDS or group.total.keys < MANY_KEYS or group.objects:
        return None
    return Finding(
        Cause.LEASED,
        f"{subject(group, database)} are kept by leases with a TTL of {human_duration(median)}.",
        "If they are not needed for that long, have the client use a shorter TTL for new keys."
        + _quota_advice(group, database),
        list(origins(group)),
    )


KEPT_MAX = 15
"""Finished objects per owner. Helm and Deployments keep about ten by default."""
_FINISHED_REMEDIES = {
    HELM: "Pass a low --history-max to `helm upgrade`. It deletes the older releases, so you can"
    " no longer roll back to them.",
    "CronJob": "Lower the CronJob's successfulJobsHistoryLimit and failedJobsHistoryLimit."
    " Kubernetes then deletes the older Jobs, with their Pods and logs.",
    "Job": "Set ttlSecondsAfterFinished on new Jobs. Kubernetes then deletes them that long after"
    " they finish, with their Pods and logs.",
    "Pod": "Find out why they end. The controller manager keeps 12,500 of them by default"
    " (--terminated-pod-gc-threshold).",
    "ReplicaSet": "Lower the Deployment's revisionHistoryLimit. Kubernetes then deletes the older"
    " ReplicaSets, so you can no longer roll back to them.",
    "Workflow": "Set ttlStrategy and podGC on new Workflows, and archive them if you need them"
    " later.",
}
"""By the kind of the objects' owner, or else by their own."""


def finished_objects(group: Group, database: Database) -> Finding | None:
    """Objects that are no longer in use, and that nothing limits."""
    if group.habit is not Habit.QUIET or not group.objects:
        return None
    example = _typical(group)
    owner = example.owner
    if not (example.state or owner.kind == HELM):
        return None
    if example.kind == "CertificateSigningRequest":  # They are deleted an hour after a decision.
        return None
    is_limited = example.has_ttl or owner.kind == "Job"  # A Job has one Pod for each completion.
    per_parent = _per_parent(group, _parent)
    is_unlimited = per_parent > (KEPT_MAX if owner.kind else MANY_KEYS) and not is_limited
    if not (is_unlimited or database.file.matters(group.total.live_size)):
        return None
    states = [f"{count:,} {state}" for state, count in group.tally(lambda f: f.state) if state]
    if owner.kind == HELM and all(facts.owner == owner for facts in group.objects):
        details = [f"{human_bytes(group.total.live_size)} of {plural(example.kind)}", *states]
        text = f"Helm keeps {group.total.keys:,} releases of {owner.name} ({', '.join(details)})."
    elif states:
        text = f"{_with_creator(group, database)} were never cleaned up ({listed(states)})."
    else:
        text = f"{_with_creator(group, database)} are old Helm releases."
    return Finding(Cause.PILE, text, _finished_remedy(example), list(origins(group)))


def _finished_remedy(facts: ObjectFacts) -> str:
    if facts.state == TERMINATING:
        return (
            f"Repair the controller behind the finalizer {facts.finalizers}. Removing the finalizer"
            " by hand skips its cleanup."
        )
    if facts.has_ttl:
        return "They already have a TTL, so shorten it or check its controller."
    return (
        _FINISHED_REMEDIES.get(facts.owner.kind)
        or _FINISHED_REMEDIES.get(facts.kind)
        or f"Have {facts.creator or 'their creator'} keep fewer of the finished ones."
    )


EVENTS_MIN, EVENTS_PER_SUBJECT_MIN = 500, 50
"""A Pod's start takes about five Events, and a repeated Event is normally one with a count."""


def repeated_events(group: Group, database: Database) -> Finding | None:
    """Events expire, so they are a pile only if they keep coming for the same few objects."""
    if group.habit is not Habit.QUIET or group.kind != "Event":
        return None
    per_subject = _per_parent(group, lambda facts: facts.references)
    is_flood = group.total.keys >= EVENTS_MIN and per_subject >= EVENTS_PER_SUBJECT_MIN
    if not (is_flood or database.file.matters(group.total.live_size)):
        return None
    return Finding(
        Cause.PILE,
        f"{_with_creator(group, database)} pile up.",
        f"Fix what {_typical(group).creator or 'their source'} reports. They expire after the API"
        " server's --event-ttl." + _quota_advice(group, database),
        list(origins(group)),
    )


ABANDONED_MIN = 500
"""Objects of one owner, or with one generated name."""


def abandoned_objects(group: Group, database: Database) -> Finding | None:
    """A client keeps creating objects, and never deletes the earlier ones."""
    if group.habit is not Habit.QUIET or not group.objects or group.kind in ("Pod", "Event"):
        return None
    example = _typical(group)
    if example.state or not (example.owner.kind or example.is_generated):
        return None
    if _per_parent(group, _parent) < ABANDONED_MIN:
        return None
    who = example.creator or "their creator"
    remedy = f"Find out why {who} keeps creating them."
    if example.kind == "CertificateSigningRequest":
        remedy = f"Find out why {who} keeps requesting certificates, and whether they are approved."
    return Finding(
        Cause.PILE,
        f"{_with_creator(group, database)} pile up.",
        remedy + _quota_advice(group, database),
        list(origins(group)),
    )


def live(group: Group, database: Database) -> Finding:
    """Data without any symptom. Only its owner knows whether it is needed."""
    total = group.total
    each = human_bytes(total.live_size // total.keys) + (" each" if total.keys > 1 else "")
    text = f"{_with_creator(group, database)}: live data, {each}."
    if not database.file.matters(total.live_size):
        # Groups that would get the same name are siblings.
        kin = text.partition(":")[0].lstrip("0123456789,") if group.objects else group.prefix
        return Finding(Cause.LIVE, text, normal=True, kin=kin)
    who = group.common(lambda facts: facts.creator) or "its application"
    is_pile = database.file.is_full and total.keys >= MANY_KEYS
    return Finding(
        Cause.PILE if is_pile and group.kind not in ("Pod", "Node") else Cause.LIVE,
        text,
        f"If all of it is needed, plan for a larger quota. If not, have {who} clean up."
        + _quota_advice(group, database),
        list(origins(group)),
    )


def _quota_advice(group: Group, database: Database) -> str:
    """Offer a prefix quota for data that may be lost. Otherwise, say whom one would reject."""
    file = database.file
    shared = group.prefix[: group.prefix.rfind(b"/") + 1]
    prefix = shared.decode(errors="surrogateescape")
    if file.is_etcd or not prefix.strip("/") or not prefix.isprintable():
        return ""
    if prefix.startswith(file.settings.limited_prefixes):
        return " A quota limits them: see `eskerctl quota`."
    if group.kind != "Event" or not shared.startswith(group.objects[0].resource):
        return f" Avoid a quota on {prefix}, which would reject every client that writes there."
    megabytes = combined(database.under(shared)).live_size // 10**6 + 1
    return (
        f" Until then, `eskerctl quota set {shlex.quote(prefix)} {megabytes}MB` drops new Events"
        " that do not fit, from any source. Kubernetes works without them."
    )


def _typical(group: Group) -> ObjectFacts:
    """Return an object with the most common state, creator and kind of owner."""

    def traits(facts: ObjectFacts) -> Hashable:
        return facts.state, facts.creator, facts.owner.kind, facts.has_ttl

    usual = group.tally(traits)[0][0]
    return next(facts for facts in group.objects if traits(facts) == usual)


def _parent(facts: ObjectFacts) -> Hashable:
    return facts.owner if facts.owner.kind else (facts.namespace, facts.origin)


def _per_parent(group: Group, parent: Callable[[ObjectFacts], Hashable]) -> float:
    """Estimate how many objects share a parent with the median object.

    A parent that was sampled once or twice may have just those objects, however sparse the samples.
    """
    counts = Counter(map(parent, group.objects))
    median = sorted(counts[parent(facts)] for facts in group.objects)[len(group.objects) // 2]
    return median * group.total.keys / len(group.objects) if median > 4 else median


def _with_creator(group: Group, database: Database) -> str:
    name, creator = subject(group, database), group.common(lambda facts: facts.creator)
    # The controller manager acts for the owner, which is named already.
    is_known = creator in ("kube-controller-manager", "Helm") and group.objects[0].owner.kind
    return f"{name} from {creator}" if creator and not is_known else name
