"""The tasks and results that an earlier release stored. `tests.baseline` describes them."""

from __future__ import annotations

from pathlib import Path

from tests import baseline
from tests.cluster.conftest import NewCluster
from tests.django.conftest import Project


def test_the_tasks_of_40906767(new_cluster: NewCluster, project: Project, tmp_path: Path) -> None:
    baseline.unpack("40906767", tmp_path, only="django")
    (member,) = cluster = new_cluster(1)
    member.data_dir = tmp_path / "django/data"
    cluster.start()
    yearly = {"task": "shop.echo", "cron": "0 0 1 1 *", "args": ["periodic"]}
    project.options = {"ENDPOINTS": member.client_url, "SCHEDULES": {"yearly": yearly}}
    project.call("stored.are_whole")

    # End the killed worker's claims, as their leases would in a day.
    claims = (kv for kv in member.client.everything() if b"/results/" not in kv.key)
    member.expire_leases(*{kv.lease for kv in claims if kv.lease})
    (tmp_path / "go").touch()
    project.worker()
    project.call("stored.are_run")
    project.wait_for_note("echo periodic")

    # Once a result has expired, an old record would pass for that of a removed task.
    member.expire_leases(*{kv.lease for kv in member.client.everything() if b"/result:" in kv.key})
    project.call("stored.have_expired")
