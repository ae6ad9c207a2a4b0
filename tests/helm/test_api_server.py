"""The chart, installed with helm into a real control plane. There is no kubelet to run the pods."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest
import yaml

from esker.node.identity.spec import parse_spec
from tests.cluster.harness import ROOT, Cluster
from tests.cluster.programs.kubernetes import ApiServer
from tests.helm.chart import CHART, needs_helm, output, render

PROGRAM = os.environ.get("KUBE_APISERVER", "")
NAMESPACE = "/api/v1/namespaces/default"
S3 = "--set=backup.enabled=true,backup.s3=s3://bucket/esker,backup.secretName=s3"

pytestmark = [needs_helm, pytest.mark.timeout(600)]


async def wait_items(api: ApiServer, path: str, count: int) -> list[Any]:
    async with asyncio.timeout(120):
        while len(items := (await api.decide("GET", path)).body["items"]) != count:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    return items


@pytest.mark.skipif(not PROGRAM, reason="KUBE_APISERVER does not name an API server")
async def test_a_restricted_namespace_admits_the_chart(tmp_path: Path) -> None:
    upgrade = "helm", "upgrade", "esker", str(CHART), "--reuse-values"
    with Cluster(tmp_path, 1) as store:
        async with (
            ApiServer(PROGRAM, tmp_path / "api", [store.start()[0].client_url]) as api,
            api.controller_manager("--controllers=statefulset,serviceaccount,disruption"),
        ):

            async def helm(*command: str) -> str:
                return await asyncio.to_thread(output, *command, f"--kubeconfig={api.kubeconfig()}")

            restricted = {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
            assert (await api.decide("PATCH", NAMESPACE, {"metadata": restricted})).status == 200
            await helm("helm", "install", "esker", str(CHART), "--set=image=esker")
            pods = await wait_items(api, f"{NAMESPACE}/pods", 3)
            names = [f"{pod['spec']['hostname']}.{pod['spec']['subdomain']}" for pod in pods]
            assert names == [f"esker-{number}.esker-peers" for number in range(3)]
            await wait_items(api, f"{NAMESPACE}/persistentvolumeclaims", 3)

            await helm(*upgrade, "--set=settings.quota-backend-bytes=4294967296")
            assert 'value: "4294967296"' in await helm("helm", "get", "manifest", "esker")
            with pytest.raises(AssertionError, match="TLS cannot be turned on or off"):
                await helm(*upgrade, "--set=tls.secretName=tls")

            await helm(*upgrade, "--set=backup.enabled=true")
            await wait_items(api, f"{NAMESPACE}/pods", 4)
            await wait_items(api, f"{NAMESPACE}/persistentvolumeclaims", 4)

            options = "--set=image=esker,tls.secretName=tls,antiAffinity.required=false"
            await helm("helm", "install", "other", str(CHART), options, S3)
            await wait_items(api, f"{NAMESPACE}/pods", 8)
            await wait_items(api, f"{NAMESPACE}/persistentvolumeclaims", 7)


def test_a_packaged_chart_has_the_alerts(tmp_path: Path) -> None:
    output("helm", "lint", "--strict", CHART, "--set=image=esker")
    output("helm", "package", CHART, "--destination", tmp_path)
    values = ("image=esker", "monitoring.alerts=true", "monitoring.serviceMonitor=true")
    objects = render(*values, chart=next(tmp_path.glob("*.tgz")))
    rules = yaml.safe_load((ROOT / "cluster-configs/monitoring/rules.yml").read_text())
    assert objects["PrometheusRule", "esker"]["spec"] == rules
    monitor, service = objects["ServiceMonitor", "esker"]["spec"], objects["Service", "esker-peers"]
    assert monitor["selector"]["matchLabels"] == service["metadata"]["labels"]
    assert monitor["endpoints"][0]["port"] in {port["name"] for port in service["spec"]["ports"]}


def test_scaling_restarts_no_member() -> None:
    common = "image=esker,tls.secretName=tls,backup.enabled=true"
    changes = "replicas=1", "replicas=7"
    first, *others = (render(common, each)["StatefulSet", "esker"]["spec"] for each in changes)
    assert all(each["template"] == first["template"] for each in others)


def test_the_empty_values_of_the_last_release_are_accepted() -> None:
    """`helm upgrade --reuse-values` brings them along."""
    objects = render("image=esker,survivor=,restore.to=,restore.oldAuth=false")
    assert len(parse_spec(objects["ConfigMap", "esker"]["data"]).members) == 3


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("replicas=2", "must be 1, 3, 5 or 7"),
        ("backup.s3=s3://bucket", "nothing is backed up"),
        ("settings.force-new-cluster=true", "settings.force-new-cluster cannot be set"),
        ("replica=5", "replica"),
        ("backup.enable=true", "enable"),
    ],
)
def test_wrong_values(values: str, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        render("image=esker", values)


def test_the_backup_is_scraped_and_is_not_taken_for_a_member() -> None:
    objects = render("image=esker", "monitoring.serviceMonitor=true", S3.removeprefix("--set="))
    pod = objects["StatefulSet", "esker-backup"]["spec"]["template"]
    assert pod["spec"]["containers"][0]["envFrom"] == [{"secretRef": {"name": "s3"}}]
    selecting = {
        (kind, name)
        for (kind, name), each in objects.items()
        if "spec" in each
        if (selector := each["spec"]["selector"]).get("matchLabels", selector).items()
        <= pod["metadata"]["labels"].items()
    }
    kinds = ("Service", "ServiceMonitor", "StatefulSet")
    assert selecting == {(kind, "esker-backup") for kind in kinds}
    with pytest.raises(AssertionError, match="must be s3://BUCKET/PREFIX"):
        render("image=esker", "backup.enabled=true", "backup.s3=bucket")
