"""Databases with planted causes, and what a correct space report says about each.

The recordings are in `tests/etcd_snapshots`: `unpack(story.name, directory)`. To make them again,
run `python -m tests.cluster.space_stories [NAME ...]`.
"""

from __future__ import annotations

from tests.cluster.space_stories import kubernetes, plain
from tests.cluster.space_stories.control_plane import on_kubernetes
from tests.cluster.space_stories.story import Story, on_etcd

STORIES = [
    Story(
        "k8s-healthy",
        on_kubernetes(kubernetes.ordinary_day),
        "Lease renewals and three rollouts, never compacted.",
        compaction_helps=True,
        culprits=0,
    ),
    Story(
        "k8s-event-flood",
        on_kubernetes(kubernetes.event_flood),
        "kyverno-scan created 2,000 PolicyViolation Events about the pods in shop.",
        names=("Event", "shop", "PolicyViolation", "kyverno-scan"),
        compaction_helps=False,
        never=("Lease",),
    ),
    Story(
        "k8s-finished-jobs",
        on_kubernetes(kubernetes.finished_jobs),
        "The CronJob billing/invoice-export keeps 245 completed Jobs and their Pods.",
        names=("CronJob", "billing/invoice-export", "Pod", "successfulJobsHistoryLimit"),
        compaction_helps=False,
        never=("Lease", "shop"),
    ),
    Story(
        "k8s-scanner-reports",
        on_kubernetes(kubernetes.scanner_reports),
        "trivy-operator keeps 60 VulnerabilityReports in six namespaces, each with its own owner.",
        names=("VulnerabilityReport", "60", "trivy-operator"),
        quota="8MB",
        compaction_helps=False,
        never=("Lease", "shop"),
    ),
    Story(
        "k8s-rewritten-configmap",
        on_kubernetes(kubernetes.rewritten_config_map),
        "grafana-operator changed one annotation of the ConfigMap monitoring/dashboards 300 times.",
        names=("ConfigMap", "monitoring/dashboards", "grafana-operator", "last-sync"),
        compaction_helps=True,
        never=("Lease", "overview.json"),
    ),
    Story(
        "k8s-encrypted-secret",
        on_kubernetes(kubernetes.rewritten_secret, encrypted=True),
        "The Secret shop/registry-credentials, encrypted at rest, was rewritten 300 times.",
        names=("shop/registry-credentials", "encrypted"),
        compaction_helps=True,
        never=("Lease", "smtp"),
    ),
    Story(
        "k8s-evicted-pods",
        on_kubernetes(kubernetes.evicted_pods),
        "403 evicted Pods of the only ReplicaSet of media/transcoder were never deleted.",
        names=("Pod", "media/transcoder", "Evicted"),
        compaction_helps=False,
        never=("Lease", "shop"),
    ),
    Story(
        "live-keys",
        on_etcd(plain.live_keys, quota_backend_bytes=str(2 << 20)),
        "New keys with 900-byte values under /tasks/results/, until NOSPACE at a quota of 2 MiB.",
        names=("/tasks/results/",),
        compaction_helps=False,
        never=("/config/",),
    ),
    Story(
        "leaked-leases",
        on_etcd(plain.leaked_leases),
        "4,614 leases without keys have a TTL of 30,000 seconds; milliseconds were meant.",
        names=("4,614", "lease", "millisecond"),
        compaction_helps=False,
        never=("/config/",),
    ),
    Story(
        "free-pages",
        on_etcd(plain.free_pages),
        "The file was compacted but not defragmented, and is 98 % free pages.",
        culprits=0,
    ),
    Story(
        "lukewarm-keys",
        on_etcd(plain.lukewarm_keys),
        "25 objects of 20 kB under /inventory/ were written ten times; only synced_at changed.",
        names=("/inventory/", "25", "synced_at"),
        compaction_helps=True,
        never=("/users/",),
    ),
    Story(
        "recreated-key",
        on_etcd(plain.recreated_key),
        "/scheduler/current-run was put twice and deleted, 454 times over.",
        names=("/scheduler/current-run", "454"),
        compaction_helps=True,
        never=("created 907", "created 908", "/config/"),
        culprits=0,
    ),
    Story(
        "patroni",
        on_etcd(plain.patroni),
        "Three Patroni members published their WAL position 1,200 times, and nothing compacts.",
        names=("/service/orders-db/", "xlog_location"),
        compaction_helps=True,
        never=("conn_url",),
        culprits=0,
    ),
    Story(
        "apisix",
        on_etcd(plain.apisix),
        "30 APISIX routes and 30 upstreams were pushed 60 times; only update_time changed.",
        names=("/apisix/", "update_time"),
        compaction_helps=True,
        never=("create_time",),
        culprits=0,
    ),
]
