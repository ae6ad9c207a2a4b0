"""Stories that were not consulted while the diagnosis rules were written.

They measure whether the rules generalize, so their names give nothing away. Those of Milvus and
Vault replay the keys and values that the programs write.
"""

from __future__ import annotations

import uuid

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.cluster.client import Client, b64, prefix_end
from tests.cluster.space_stories import objects
from tests.cluster.space_stories.control_plane import (
    NODES,
    ControlPlane,
    on_kubernetes,
    path,
    rolled_out,
)
from tests.cluster.space_stories.objects import digest, owned_by, timestamp
from tests.cluster.space_stories.plain import EPOCH, compact_json, grant
from tests.cluster.space_stories.story import Story, noise, on_etcd


def _signing_request(common_name: str) -> str:
    name = x509.Name.from_rfc4514_string(f"CN={common_name},O=system:nodes")
    builder = x509.CertificateSigningRequestBuilder().subject_name(name)
    request = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    return b64(request.public_bytes(serialization.Encoding.PEM))


async def pending_signing_requests(cluster: ControlPlane) -> None:
    """Nothing approves the kubelets' serving certificates, so they keep asking."""
    requests = [_signing_request(f"system:node:{node}") for node in NODES]
    url = path("certificates.k8s.io/v1/certificatesigningrequests")
    for number in range(1500):
        spec = {
            "request": requests[number % len(NODES)],
            "signerName": "kubernetes.io/kubelet-serving",
            "usages": ["digital signature", "server auth"],
        }
        await cluster.create("kubelet", url, {"metadata": {"generateName": "csr-"}, "spec": spec})


async def growing_workflow(cluster: ControlPlane) -> None:
    """Argo records every step in the Workflow's status, so each revision is larger."""
    await cluster.add_namespace("pipelines")
    workflows = "argoproj.io/v1alpha1/workflows"
    body = await cluster.define(workflows, "Workflow")
    body |= {"metadata": {"name": "backfill"}, "spec": {"entrypoint": "main"}}
    await cluster.create("argo", path(workflows, "pipelines"), body)
    url = path(workflows, "pipelines", "backfill")
    for number in range(120):
        step = {
            "id": f"backfill-{int(digest(number)[:8], 16)}",
            "name": f"backfill[0].partition({number})",
            "type": "Pod",
            "templateName": "partition",
            "phase": "Succeeded",
            "startedAt": timestamp(),
            "finishedAt": timestamp(),
            "inputs": {"parameters": [{"name": "partition", "value": str(number)}]},
        }
        status = {"phase": "Running", "progress": f"{number + 1}/500", "nodes": {step["id"]: step}}
        await cluster.patch("workflow-controller", f"{url}/status", {"status": status})


async def old_replica_sets(cluster: ControlPlane) -> None:
    """A Deployment is restarted regularly, and keeps the ReplicaSet of every restart."""
    await cluster.add_namespace("edge")
    gateway = objects.deployment("gateway", 0)
    gateway["spec"]["revisionHistoryLimit"] = 2**31 - 1
    variables = [{"name": f"ROUTE_{n}", "value": f"http://backend-{n}.svc"} for n in range(100)]
    gateway["spec"]["template"]["spec"]["containers"][0]["env"] = variables
    await cluster.create("helm", path("apps/v1/deployments", "edge"), gateway)
    url = path("apps/v1/deployments", "edge", "gateway")
    for hours in range(150, 0, -1):
        stamp = {"kubectl.kubernetes.io/restartedAt": timestamp(3600 * hours)}
        restart = {"spec": {"template": {"metadata": {"annotations": stamp}}}}
        await cluster.patch("kubectl-rollout", url, restart)
        await cluster.wait_for(url, rolled_out)
    await cluster.age()


async def recreated_role(cluster: ControlPlane) -> None:
    """An operator creates a ClusterRole, and a GitOps controller prunes it, over and over."""
    verbs = ["get", "list", "watch", "create", "update", "patch", "delete"]
    rules = [
        {"apiGroups": [f"group-{n}.example.com"], "resources": ["*"], "verbs": verbs}
        for n in range(50)
    ]
    url = path("rbac.authorization.k8s.io/v1/clusterroles")
    for _ in range(400):
        role = {"metadata": {"name": "mesh-reader"}, "rules": rules}
        await cluster.create("mesh-operator", url, role)
        await cluster.delete(f"{url}/mesh-reader")


async def two_culprits(cluster: ControlPlane) -> None:
    """cert-manager reissues one Certificate in a loop, and a monitor rewrites every Node."""
    await cluster.add_namespace("ingress")
    certificates, requests = (f"cert-manager.io/v1/certificate{end}" for end in ("s", "requests"))
    body = await cluster.define(certificates, "Certificate")
    body |= {"metadata": {"name": "wildcard"}, "spec": {"secretName": "wildcard-tls"}}
    certificate = await cluster.create("helm", path(certificates, "ingress"), body)
    body = await cluster.define(requests, "CertificateRequest")
    issuer = {"kind": "ClusterIssuer", "name": "letsencrypt"}
    body["spec"] = {"request": _signing_request("*.example.com"), "issuerRef": issuer}
    for revision in range(1, 901):
        body["metadata"] = {
            "name": f"wildcard-{revision}",
            "annotations": {"cert-manager.io/certificate-revision": str(revision)},
            "ownerReferences": owned_by(certificate),
        }
        writer = "cert-manager-certificates-request-manager"
        await cluster.create(writer, path(requests, "ingress"), body)
    for node in await cluster.items(path("nodes")):
        url = path("nodes", name=node["metadata"]["name"])
        deadlock = {"type": "KernelDeadlock", "status": "False", "reason": "KernelHasNoDeadlock"}
        for ago in range(120, 0, -1):
            heartbeat = deadlock | {"lastHeartbeatTime": timestamp(ago)}
            status = {"conditions": [*node["status"]["conditions"], heartbeat]}
            await cluster.patch("node-problem-detector", f"{url}/status", {"status": status})


def milvus(etcd: Client) -> None:
    """Dropping a collection writes tombstone values, and its snapshot keys stay forever."""
    root, tombstone = "by-dev/meta", b"\xe2\x9b\xbc"
    for number, role in enumerate(("rootcoord", "datacoord", "querycoord", "proxy-4"), 1):
        session = {"ServerID": number, "ServerName": role, "Address": "10.0.0.7:19530"}
        etcd.put(f"{root}/session/{role}".encode(), compact_json(session), grant(etcd, 600))
    for number in range(400):
        collection = 453_112_233_445_566_000 + 200_013 * number
        for field, name in enumerate((b"id", b"title", b"source", b"embedding"), 100):
            schema = b"\x08%c\x12%c%b\x28\x15" % (field, len(name), name)
            schema += b"\x32\x13\x0a\x0amax_length\x12\x0565535"
            key = f"root-coord/fields/{collection}/{field}"
            for moment, value in enumerate((schema, tombstone), 1):
                version = f"{root}/snapshots/{key}_ts{collection + (moment << 28)}"
                etcd.put(version.encode(), value)
            etcd.put(f"{root}/{key}".encode(), schema)
        fields = f"{root}/root-coord/fields/{collection}/".encode()
        etcd.delete(fields, prefix_end(fields))
    etcd.compact(etcd.revision(), physical=True)
    etcd.defragment()
    for second in range(0, 900, 3):
        etcd.put(b"by-dev/kv/gid/timestamp", ((EPOCH + second) * 10**9).to_bytes(8))


def vault(etcd: Client) -> None:
    """A client logs in for every request. Each token is three encrypted entries for 32 days."""

    def put(key: str, size: int) -> None:
        term_and_version = b"\0\0\0\1\2"
        etcd.put(f"/vault/{key}".encode(), term_and_version + noise(key, size))

    for name in ("keyring", "master", "mounts", "auth", "audit", "seal-config"):
        put(f"core/{name}", 400)
    mount = uuid.UUID(digest("mount")[:32])
    for number in range(40):
        put(f"logical/{mount}/apps/service-{number}", 300)
    for number in range(700):
        put(f"sys/token/accessor/{digest(number, 'accessor')[:40]}", 170)
        put(f"sys/token/id/h{digest(number)}", 780)
        put(f"sys/expire/id/auth/approle/login/h{digest(number)}", 1350)


HELD_OUT = [
    Story(
        "held-out-1",
        on_kubernetes(pending_signing_requests),
        "Kubelets created 1,500 CertificateSigningRequests that nothing approves.",
        names=("CertificateSigningRequest", "1,500", "kubelet"),
        compaction_helps=False,
        never=("Lease", "shop"),
    ),
    Story(
        "held-out-2",
        on_kubernetes(growing_workflow),
        "workflow-controller added 120 steps to status.nodes of the Workflow pipelines/backfill.",
        names=("Workflow", "pipelines/backfill", "workflow-controller", "status.nodes"),
        compaction_helps=True,
        never=("Lease", "shop"),
    ),
    Story(
        "held-out-3",
        on_kubernetes(old_replica_sets),
        "The Deployment edge/gateway keeps 150 old ReplicaSets.",
        names=("ReplicaSet", "edge/gateway", "revisionHistoryLimit"),
        compaction_helps=False,
        never=("Lease", "shop"),
    ),
    Story(
        "held-out-4",
        on_kubernetes(recreated_role),
        "mesh-operator created the ClusterRole mesh-reader 400 times; it was deleted each time.",
        names=("ClusterRole", "mesh-reader", "400", "mesh-operator"),
        compaction_helps=True,
        never=("Lease", "system:"),
    ),
    Story(
        "held-out-5",
        on_kubernetes(two_culprits),
        "The Certificate ingress/wildcard owns 900 CertificateRequests (live data), and"
        " node-problem-detector wrote a heartbeat to each of three Nodes 120 times (history).",
        names=(
            *("CertificateRequest", "ingress/wildcard"),
            *("Node", "node-problem-detector", "lastHeartbeatTime"),
        ),
        never=("Lease", "shop"),
        culprits=2,
    ),
    Story(
        "held-out-6",
        on_etcd(milvus),
        "Milvus keeps 3,200 snapshot keys for the fields of 400 dropped collections.",
        names=("by-dev/meta/snapshots/", "3,200"),
        compaction_helps=False,
        never=("session", "gid"),
        quota="1MB",
    ),
    Story(
        "held-out-7",
        on_etcd(vault),
        "Vault stores a lease, a token and an accessor for each of 700 AppRole logins.",
        names=("/vault/sys/expire/id/auth/approle/login/", "700"),
        compaction_helps=False,
        never=("/vault/logical/", "/vault/core/"),
    ),
]
