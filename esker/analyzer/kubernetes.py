"""What a Kubernetes object says about its origin and its state, and how to stop a pile-up.

The rules read fields that all kinds share, or that follow the API conventions, so they also work
for custom resources. Knowledge about particular kinds only adds better names and advice.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import islice
from typing import Any, NamedTuple

from esker.objects.display import one_line
from esker.objects.secrets import hide
from esker.objects.values import Decoded, at, items_at, text_at

HELM = "Helm release"
TERMINATING = "terminating"

_HELM_NAME = re.compile(r"sh\.helm\.release\.v1\.(.+)\.v\d+").fullmatch
_CRON_JOB = re.compile(r"(.+)-\d{8,10}").fullmatch
"""A CronJob names its Jobs after their scheduled minute."""
_GENERATED = re.compile(r"(?:[-.]?[a-z]*+\d[a-z\d]*+|-[b-df-hj-np-tv-xz]{5,10}+(?![a-z]))+")
"""Matches the parts of a name that vary: words with digits, and Kubernetes' random suffixes."""
_FINAL_STATES = frozenset(
    (
        *("Succeeded", "Failed", "Error", "Complete", "Completed", "Finished", "Released"),
        *("PartiallyFailed", "FailedValidation", "Approved", "Denied", "Expired", "Aborted"),
    )
)
_END_TIMES = ("completionTime", "completionTimestamp", "finishedAt", "endTime")
_LEADER_ANNOTATION = "control-plane.alpha.kubernetes.io/leader"
_ENCRYPTED_KINDS = {"secrets": "Secret", "configmaps": "ConfigMap"}
_NAME_MAX = 253


class Owner(NamedTuple):
    """What keeps an object: its controller, or a Helm release. `name` includes the namespace."""

    kind: str = ""
    name: str = ""


class ObjectFacts(NamedTuple):
    """What the analysis needs to know about one object. All strings are safe to print.

    - `resource`: the key prefix of all objects of this kind.
    - `name`: includes the namespace.
    - `origin`: what else tells objects of different origins apart: an Event's reason, or else the
      fixed part of the name.
    - `creator`, `writer`: the first and the last field manager; for an Event, its source.
    - `state`: why the object is no longer in use, such as `Evicted`; empty if it is.
    - `subject`: what an Event is about, or the finalizers that hold a terminating object.
    - `has_ttl`: it is set to be deleted some time after it finishes.
    - `is_heartbeat`: it exists to be rewritten every few seconds.
    """

    resource: bytes
    kind: str
    namespace: str
    name: str
    origin: str
    owner: Owner = Owner()
    creator: str = ""
    writer: str = ""
    state: str = ""
    subject: str = ""
    labels: tuple[str, ...] = ()
    has_ttl: bool = False
    is_heartbeat: bool = False
    is_encrypted: bool = False


def facts_of(key: bytes, decoded: Decoded) -> ObjectFacts | None:
    """Describe a stored object. Return None unless both key and value look like Kubernetes'."""
    directory, _, last = key.rpartition(b"/")
    if decoded.format not in ("kubernetes", "encrypted") or b"/" not in directory.strip(b"/"):
        return None
    if decoded.format == "encrypted":
        return _from_key(directory, _text(last.decode(errors="replace")))
    data = decoded.data
    kind, name = _text(data["kind"]), _text(last.decode(errors="replace"))
    namespace = _text(text_at(data, "metadata", "namespace"))
    managers = _managers(data) or [""]
    labels = at(data, "metadata", "labels")
    labels = labels if isinstance(labels, dict) else {}
    shown_labels = hide(b"", Decoded("json", dict(islice(labels.items(), 20))))
    facts = ObjectFacts(
        directory.removesuffix(b"/" + namespace.encode()) + b"/",
        kind,
        namespace,
        _qualified(namespace, name),
        _stem(_text(text_at(data, "metadata", "generateName")) or name),
        _owner(data, namespace, name, labels),
        managers[0],
        managers[-1],
        _state(data, labels),
        ", ".join(_text(str(each)) for each in items_at(data, "metadata", "finalizers")[:3]),
        tuple(_text(f"{label}={value}") for label, value in shown_labels.items()),
        at(data, "spec", "ttlSecondsAfterFinished") is not None
        or at(data, "spec", "ttlStrategy") is not None,
        kind == "Lease"
        or directory.endswith(b"/masterleases")
        or bool(at(data, "metadata", "annotations", _LEADER_ANNOTATION)),
    )
    return _event(facts, data) if kind == "Event" else facts


def _from_key(directory: bytes, name: str) -> ObjectFacts:
    """Describe an encrypted object. Its key is PREFIX/[group/]resource/[namespace/]name."""
    segments = directory.split(b"/")
    depth = 4 if b"." in b"".join(segments[2:3]) else 3
    if len(segments) > 3 and segments[-2].decode(errors="replace") in _ENCRYPTED_KINDS:
        depth = len(segments) - 1  # --etcd-prefix may have several segments.
    *_, resource = (_text(each.decode(errors="replace")) for each in segments[:depth])
    namespace = _text(b"/".join(segments[depth:]).decode(errors="replace"))
    return ObjectFacts(
        b"/".join(segments[:depth]) + b"/",
        _ENCRYPTED_KINDS.get(resource, f"{resource} object"),
        namespace,
        _qualified(namespace, name),
        _stem(name),
        _owner({}, namespace, name, {}),
        is_heartbeat=resource == "leases",
        is_encrypted=True,
    )


def _event(facts: ObjectFacts, data: Any) -> ObjectFacts:
    reported = ("source", "component"), ("reportingComponent",), ("reportingController",)
    source = _text(next(filter(None, (text_at(data, *path) for path in reported)), facts.creator))
    about = at(data, "involvedObject") or at(data, "regarding")
    name = _qualified(text_at(about, "namespace"), text_at(about, "name"))
    return facts._replace(
        origin=_text(text_at(data, "reason")),
        creator=source,
        writer=source,
        subject=_text(f"{text_at(about, 'kind')} {name}".strip()),
    )


def _managers(data: Any) -> list[str]:
    """Return the field managers, oldest first. Writers of the status count as the newest."""
    entries = items_at(data, "metadata", "managedFields")
    ordered = sorted(entries, key=lambda e: (bool(at(e, "subresource")), text_at(e, "time")))
    names = (_text(text_at(entry, "manager")) for entry in ordered)
    return [name for name in names if name != "unknown"]  # The client sent no User-Agent.


def _owner(data: Any, namespace: str, name: str, labels: Mapping[str, Any]) -> Owner:
    """Return the owner that an operator would act on: a Pod's Deployment, not its ReplicaSet."""
    if release := _HELM_NAME(name):
        return Owner(HELM, _qualified(namespace, release[1]))
    if str(labels.get("owner", labels.get("OWNER"))).lower() in ("helm", "tiller"):
        return Owner(HELM, _qualified(namespace, name.rpartition(".v")[0] or name))
    references = items_at(data, "metadata", "ownerReferences")
    if not references:
        return Owner()
    reference = next((each for each in references if at(each, "controller")), references[0])
    kind, owner = _text(text_at(reference, "kind")), _text(text_at(reference, "name"))
    suffix = f"-{labels.get('pod-template-hash')}"
    if kind == "ReplicaSet" and owner.endswith(suffix):
        kind, owner = "Deployment", owner.removesuffix(suffix)
    elif kind == "Job" and (scheduled := _CRON_JOB(owner)):
        kind, owner = "CronJob", scheduled[1]
    return Owner(kind, owner if kind == "Node" else _qualified(namespace, owner))


def _state(data: Any, labels: Mapping[str, Any]) -> str:
    if at(data, "metadata", "deletionTimestamp") and items_at(data, "metadata", "finalizers"):
        return TERMINATING
    if str(labels.get("status", labels.get("STATUS"))).lower() == "superseded":
        return "superseded"
    if data["kind"] == "ReplicaSet" and at(data, "spec", "replicas") == 0:
        return "scaled to zero"
    phase = text_at(data, "status", "phase") or text_at(data, "status", "state")
    if phase.capitalize() in _FINAL_STATES or phase in _FINAL_STATES:
        return _text(text_at(data, "status", "reason") or phase)
    for condition in items_at(data, "status", "conditions"):
        if text_at(condition, "type") in _FINAL_STATES and at(condition, "status") == "True":
            return text_at(condition, "type")
    return "finished" if any(at(data, "status", name) for name in _END_TIMES) else ""


def _stem(name: str) -> str:
    """
    >>> _stem("backup-20260301-x7k2p"), _stem("web-bcdfg"), _stem("csr-")
    ('backup', 'web', 'csr')
    """
    return _GENERATED.sub("", name).strip("-.")


def _qualified(namespace: str, name: str) -> str:
    return f"{namespace}/{name}" if namespace else name


def _text(text: str) -> str:
    return text if len(text) <= _NAME_MAX and text.isprintable() else one_line(text, _NAME_MAX)


def plural(kind: str) -> str:
    """
    >>> [plural(kind) for kind in ("Pod", "Ingress", "NetworkPolicy", "Endpoints", "Gateway")]
    ['Pods', 'Ingresses', 'NetworkPolicies', 'Endpoints', 'Gateways']
    """
    if kind.endswith("ss"):
        return f"{kind}es"
    return re.sub(r"(?<![aeiou])y$", "ie", kind.removesuffix("s")) + "s"


def pile_remedy(facts: ObjectFacts) -> str:
    """Return how to stop objects like this one from piling up."""
    who = facts.creator or "the client that creates them"
    if facts.state == TERMINATING:
        return f"Repair the controller behind the finalizer {facts.subject}, or remove it."
    if facts.owner.kind == HELM:
        return "Upgrade with --history-max, which also deletes the old releases."
    if facts.kind == "Event":
        return (
            f"Fix what {who} reports, or turn its Events off. A shorter --event-ttl on the API"
            " server limits the damage."
        )
    if facts.kind.endswith("Report"):
        return f"Have {who} keep fewer or smaller reports, or store them outside etcd."
    if facts.kind == "CertificateSigningRequest":
        return f"Find out why {who} keeps requesting certificates, and whether they are approved."
    if not facts.state:
        return f"Check that {who} deletes them when they are no longer needed."
    if facts.has_ttl:
        return "Delete them. They already have a TTL, so shorten it or check its controller."
    by_owner = facts.owner.kind == "CronJob" or facts.kind == "Pod"
    remedy = _FINISHED.get(facts.owner.kind if by_owner else "") or _FINISHED.get(facts.kind)
    return f"Delete them, and {remedy or f'have {who} delete the ones that are finished'}."


_FINISHED = {
    "CronJob": "lower the CronJob's successfulJobsHistoryLimit and failedJobsHistoryLimit",
    "Job": "set ttlSecondsAfterFinished on the Jobs",
    "Pod": "find out why they end; the controller manager keeps 12,500 of them by default"
    " (--terminated-pod-gc-threshold)",
    "ReplicaSet": "lower the Deployment's revisionHistoryLimit",
    "Workflow": "set ttlStrategy and podGC on the Workflows",
}
"""How to limit finished objects, by their kind or by the kind of a Pod's owner."""
