"""Kubernetes objects with the fields and sizes that they have in production."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import Any

Object = dict[str, Any]


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def timestamp(ago: float = 0, *, micro: bool = False) -> str:
    """The time `ago` seconds before now."""
    moment = datetime.fromtimestamp(datetime.now(UTC).timestamp() - ago, UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.%fZ" if micro else "%Y-%m-%dT%H:%M:%SZ")


def owned_by(owner: Object) -> list[Object]:
    """The `ownerReferences` that a controller sets."""
    return [
        {key: owner[key] for key in ("apiVersion", "kind")}
        | {key: owner["metadata"][key] for key in ("name", "uid")}
        | {"controller": True, "blockOwnerDeletion": True}
    ]


def pod_template(app: str, version: int = 0, restart: str = "Always") -> Object:
    probe = {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 10}
    settings = {"LOG_LEVEL": "info", "DB_HOST": "postgres.data.svc", "OTEL_SERVICE_NAME": app}
    container = {
        "name": app,
        "image": f"registry.example.com/{app}:1.{version}.0",
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": name, "value": value} for name, value in settings.items()],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "1Gi"}},
        "readinessProbe": probe,
        "livenessProbe": probe,
    }
    return {
        "metadata": {"labels": {"app": app}},
        "spec": {"containers": [container], "restartPolicy": restart},
    }


def deployment(app: str, replicas: int) -> Object:
    selector = {"matchLabels": {"app": app}}
    return {
        "metadata": {"name": app, "labels": {"app": app}},
        "spec": {"replicas": replicas, "selector": selector, "template": pod_template(app)},
    }


def pod_status(pod: Object, phase: str) -> Object:
    """What a kubelet reports for a pod that is `Running`, has `Succeeded` or has `Failed`."""
    now, running, name = timestamp(), phase == "Running", pod["metadata"]["name"]
    ended = {"exitCode": 0, "reason": "Completed"}
    if phase == "Failed":
        ended = {"exitCode": 137, "reason": "Error"}
    state = {"running": {"startedAt": now}}
    if not running:
        state = {"terminated": ended | {"startedAt": now, "finishedAt": now}}
    conditions = dict.fromkeys(("PodReadyToStartContainers", "Ready", "ContainersReady"), running)
    conditions |= {"Initialized": True, "PodScheduled": True}
    return {
        "phase": phase,
        "hostIP": "192.168.0.11",
        "podIP": f"10.244.1.{int(digest(name)[:2], 16)}",
        "startTime": now,
        "conditions": [
            {"type": kind, "status": str(status), "lastTransitionTime": now}
            for kind, status in conditions.items()
        ],
        "containerStatuses": [
            {
                "name": container["name"],
                "image": container["image"],
                "imageID": f"{container['image']}@sha256:{digest(container['image'])}",
                "containerID": f"containerd://{digest(name)}",
                "ready": running,
                "started": running,
                "restartCount": 0,
                "state": state,
            }
            for container in pod["spec"]["containers"]
        ],
    }


def node(name: str) -> Object:
    resources = {"cpu": "8", "memory": "32Gi", "pods": "110", "ephemeral-storage": "100Gi"}
    conditions = dict.fromkeys(("MemoryPressure", "DiskPressure", "PIDPressure"), "False")
    times = {"lastHeartbeatTime": timestamp(), "lastTransitionTime": timestamp()}
    images = [f"registry.example.com/image-{n}" for n in range(20)]
    labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
    return {
        "metadata": {"name": name, "labels": labels},
        "status": {
            "capacity": resources,
            "allocatable": resources,
            "addresses": [{"type": "Hostname", "address": name}],
            "conditions": [
                {"type": kind, "status": status, **times}
                for kind, status in (conditions | {"Ready": "True"}).items()
            ],
            "nodeInfo": {"kubeletVersion": "v1.34.3", "osImage": "Debian GNU/Linux 12"},
            "images": [
                {"names": [f"{image}@sha256:{digest(image)}", f"{image}:1.0"], "sizeBytes": 10**8}
                for image in images
            ],
        },
    }


def custom_resource_definition(group: str, version: str, kind: str, plural: str) -> Object:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    served = {"name": version, "served": True, "storage": True, "schema": schema}
    return {
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [served | {"subresources": {"status": {}}}],
        },
    }
