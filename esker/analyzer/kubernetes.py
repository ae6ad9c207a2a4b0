"""What a Kubernetes object says about its origin and its state.

The rules read fields that all kinds share, or that follow the API conventions, so they also work
for custom resources. Knowledge about particular kinds only adds better names.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Any, NamedTuple

from esker.objects.display import one_line
from esker.objects.secrets import hide_name, is_harmless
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
_REFERENCES_MAX = 50
_CHAIN_MAX = 6
"""Owner references can form a cycle."""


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
    - `finalizers`: those that hold a terminating object.
    - `references`: what an Event is about, or some of the Pods behind an endpoint.
    - `labels`: the names of some labels. Their values may be secrets.
    - `written`: when a field manager last changed it, in RFC 3339.
    - `is_generated`: the API server chose its name, so its creator may never look for it again.
    - `has_ttl`: it is set to be deleted some time after it finishes.
    - `is_heartbeat`: it exists to be rewritten every few seconds.
    - `root`: what it ultimately depends on, or else the object itself. See `with_roots`.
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
    finalizers: str = ""
    references: tuple[Owner, ...] = ()
    labels: tuple[str, ...] = ()
    written: str = ""
    is_generated: bool = False
    has_ttl: bool = False
    is_heartbeat: bool = False
    root: Owner = Owner()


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
    generate_name = _text(text_at(data, "metadata", "generateName"))
    times = (text_at(entry, "time") for entry in items_at(data, "metadata", "managedFields"))
    facts = ObjectFacts(
        directory.removesuffix(b"/" + namespace.encode()) + b"/",
        kind,
        namespace,
        _qualified(namespace, name),
        _stem(generate_name or name),
        _owner(data, namespace, name, labels),
        managers[0],
        managers[-1],
        _state(data, labels),
        ", ".join(_text(str(each)) for each in items_at(data, "metadata", "finalizers")[:3]),
        tuple(islice(_endpoint_targets(data), _REFERENCES_MAX)),
        tuple(_text(hide_name(label)) for label in islice(labels, 20)),
        max((each for each in times if is_harmless(each, (), is_object=False)), default=""),
        bool(generate_name),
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
    )


def _event(facts: ObjectFacts, data: Any) -> ObjectFacts:
    reported = ("source", "component"), ("reportingComponent",), ("reportingController",)
    source = _text(next(filter(None, (text_at(data, *path) for path in reported)), facts.creator))
    return facts._replace(
        origin=_reason(data, "reason"),
        creator=source,
        writer=source,
        references=(_reference(at(data, "involvedObject") or at(data, "regarding")),),
    )


def _reference(reference: Any) -> Owner:
    name = _qualified(text_at(reference, "namespace"), text_at(reference, "name"))
    return Owner(_text(text_at(reference, "kind")), _text(name))


def _endpoint_targets(data: Any) -> Iterator[Owner]:
    """Yield the Pods behind Endpoints or an EndpointSlice."""
    subsets = items_at(data, "subsets")
    lists = [
        items_at(each, name) for each in subsets for name in ("notReadyAddresses", "addresses")
    ]
    for address in chain(items_at(data, "endpoints"), *lists):
        if target := at(address, "targetRef"):
            yield _reference(target)


def _reason(data: Any, *path: str) -> str:
    """Return a field that should be one CamelCase word, or "" if it is anything else."""
    reason = text_at(data, *path)
    return reason if is_harmless(reason, path, is_object=True) else ""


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
        return _reason(data, "status", "reason") or phase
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


def with_roots(objects: Mapping[bytes, ObjectFacts]) -> dict[bytes, ObjectFacts]:
    """Fill in the `root` of each object.

    This follows owners, an Event's subject, and the Pods behind Endpoints and EndpointSlices.
    """
    by_name = {Owner(facts.kind, facts.name): facts for facts in objects.values()}

    def parent(facts: ObjectFacts) -> Owner:
        known = (each for each in facts.references if each in by_name)
        return next(known, facts.owner)

    found = {}
    for key, facts in objects.items():
        root, above = Owner(facts.kind, facts.name), parent(facts)
        for _ in range(_CHAIN_MAX):
            if not above.kind:
                break
            root, above = above, parent(by_name[above]) if above in by_name else Owner()
        found[key] = facts._replace(root=root)
    return found
