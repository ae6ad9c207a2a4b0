"""Causes that are planted through the Kubernetes API."""

from __future__ import annotations

import asyncio
import json
import time

from tests.cluster.client import b64
from tests.cluster.space_stories import objects
from tests.cluster.space_stories.control_plane import ControlPlane, path
from tests.cluster.space_stories.objects import Object, digest, owned_by, timestamp


async def ordinary_day(cluster: ControlPlane) -> None:
    for version, app in enumerate(("web", "cart", "web"), 1):
        await cluster.roll_out("shop", app, version)
        for _ in range(120):
            await cluster.renew_leases()


async def event_flood(cluster: ControlPlane) -> None:
    """Kyverno's background scan reports the same violations as new Events on every pass."""
    pods = await cluster.items(path("pods", "shop"))
    for number in range(2000):
        pod = pods[number % len(pods)]
        regarding = {key: pod["metadata"][key] for key in ("name", "namespace", "uid")}
        event = {
            "metadata": {"name": f"{regarding['name']}.{time.time_ns():x}"},
            "regarding": {"apiVersion": "v1", "kind": "Pod", **regarding},
            "type": "Warning",
            "reason": "PolicyViolation",
            "action": "Resource Passed",
            "note": "policy require-run-as-nonroot/run-as-non-root fail: validation error: rule"
            " run-as-non-root[0] failed at path /spec/securityContext/runAsNonRoot/",
            "eventTime": timestamp(micro=True),
            "reportingController": "kyverno-scan",
            "reportingInstance": "kyverno-scan-kyverno-reports-controller-6b9d7c5f4-x2x7k",
        }
        await cluster.create("reports-controller", path("events.k8s.io/v1/events", "shop"), event)


async def finished_jobs(cluster: ControlPlane) -> None:
    """A CronJob keeps every Job, and each Job keeps its Pod."""
    await cluster.add_namespace("billing")
    job = {"spec": {"template": objects.pod_template("invoice-export", restart="Never")}}
    spec = {"schedule": "* * * * *", "successfulJobsHistoryLimit": 100_000, "jobTemplate": job}
    body = {"metadata": {"name": "invoice-export"}, "spec": spec}
    cron_job = await cluster.create("helm", path("batch/v1/cronjobs", "billing"), body)
    jobs, now = path("batch/v1/jobs", "billing"), int(time.time() / 60)

    async def run(minute: int) -> None:
        name = f"invoice-export-{minute}"
        metadata = {"name": name, "ownerReferences": owned_by(cron_job)}
        await cluster.create("kube-controller-manager", jobs, job | {"metadata": metadata})
        await cluster.wait_for(f"{jobs}/{name}", lambda job: "completionTime" in job["status"])

    for first in range(now - 245, now - 5, 20):
        await asyncio.gather(*map(run, range(first, first + 20)))
    await cluster.age()
    await asyncio.gather(*map(run, range(now - 5, now)))


def _vulnerability(number: int) -> Object:
    package = ("libssl3", "libc6", "zlib1g", "curl", "perl-base", "libxml2")[number % 6]
    identifier = f"CVE-2024-{2000 + 37 * number}"
    return {
        "vulnerabilityID": identifier,
        "resource": package,
        "installedVersion": f"3.0.{number % 6}-1",
        "fixedVersion": f"3.0.{number % 6}-2",
        "severity": ("LOW", "MEDIUM", "HIGH", "CRITICAL")[number % 4],
        "score": 3.5 + 2 * (number % 4),
        "title": f"{package}: out-of-bounds read while parsing crafted input",
        "primaryLink": f"https://avd.aquasec.com/nvd/{identifier.lower()}",
        "publishedDate": "2024-04-08T14:15:07Z",
        "lastModifiedDate": "2024-11-21T09:09:54Z",
        "links": [],
        "target": "",
    }


async def scanner_reports(cluster: ControlPlane) -> None:
    """Trivy's operator stores a report for every ReplicaSet, including those scaled to zero."""
    reports = "aquasecurity.github.io/v1alpha1/vulnerabilityreports"
    kind = await cluster.define(reports, "VulnerabilityReport")
    for team in ("search", "payments", "mobile", "data", "growth", "support"):
        await cluster.add_namespace(team)
        for number in range(10):
            app = f"{team}-service-{number}"
            workload = objects.deployment(app, 0)
            workload["metadata"]["name"] = name = f"{app}-{digest(app)[:9]}"
            url = path("apps/v1/replicasets", team)
            owner = await cluster.create("kube-controller-manager", url, workload)
            labels = {
                "trivy-operator.container.name": app,
                "trivy-operator.resource.kind": "ReplicaSet",
                "trivy-operator.resource.name": name,
                "trivy-operator.resource.namespace": team,
            }
            metadata = {"name": f"replicaset-{name}-{app}", "ownerReferences": owned_by(owner)}
            report = {
                "artifact": {"repository": app, "tag": "1.0.0"},
                "scanner": {"name": "Trivy", "vendor": "Aqua Security", "version": "0.57.1"},
                "updateTimestamp": timestamp(),
                "vulnerabilities": [_vulnerability(n) for n in range(40 + 17 * number)],
            }
            body = kind | {"metadata": metadata | {"labels": labels}, "report": report}
            await cluster.create("trivy-operator", path(reports, team), body)


async def rewritten_config_map(cluster: ControlPlane) -> None:
    """An operator stamps a ConfigMap on every reconciliation, which triggers the next one."""
    await cluster.add_namespace("monitoring")
    panels = [
        {"id": n, "type": "timeseries", "targets": [{"expr": f"rate(requests_{n}_total[5m])"}]}
        for n in range(120)
    ]
    data = {"overview.json": json.dumps({"title": "Overview", "panels": panels})}
    url = path("configmaps", "monitoring")
    body = {"metadata": {"name": "dashboards"}, "data": data}
    await cluster.create("grafana-operator", url, body)
    for ago in range(300, 0, -1):
        stamp = {"metadata": {"annotations": {"grafana.example.com/last-sync": timestamp(2 * ago)}}}
        await cluster.patch("grafana-operator", f"{url}/dashboards", stamp)


async def rewritten_secret(cluster: ControlPlane) -> None:
    """A Secret with a CA bundle and a short-lived token is refreshed far too often."""
    url = path("secrets", "shop")
    for name in ("db", "smtp", "registry-credentials"):
        data = {"password": b64(b"correct-horse"), "ca.crt": b64(digest(name).encode() * 100)}
        await cluster.create("external-secrets", url, {"metadata": {"name": name}, "data": data})
    for number in range(300):
        token = {"data": {"token": b64(digest(number).encode())}}
        await cluster.patch("external-secrets", f"{url}/registry-credentials", token)


async def evicted_pods(cluster: ControlPlane) -> None:
    """Kubelets evict a ReplicaSet's pods as fast as it replaces them, and the Failed pods stay."""
    await cluster.add_namespace("media")
    await cluster.deploy("media", "transcoder", replicas=20)
    pods = path("pods", "media")
    running = f"{pods}?fieldSelector=status.phase=Running"
    eviction = {
        "reason": "Evicted",
        "message": "The node was low on resource: ephemeral-storage. Threshold quantity:"
        " 10737418240, available: 9437184Ki.",
    }

    async def evict(count: int) -> None:
        listed = await cluster.wait_for(running, lambda pods: len(pods["items"]) == 20)
        for pod in listed["items"][:count]:
            status = {"status": objects.pod_status(pod, "Failed") | eviction}
            await cluster.patch("kubelet", f"{pods}/{pod['metadata']['name']}/status", status)

    for _ in range(20):
        await evict(20)
    await cluster.age()
    await evict(3)
