"""The tasks and results that an earlier release stored. `tests.baseline` describes them."""

from __future__ import annotations

from pathlib import Path

from tests import baseline
from tests.cluster.conftest import NewCluster
from tests.django.conftest import Project

RESULTS = """
        import json
        from pathlib import Path
        ids = json.loads(Path("django/ids.json").read_text())
        results = {name: task_backends["default"].get_result(ids[name]) for name in ids}
"""


def test_the_tasks_of_40906767(new_cluster: NewCluster, project: Project, tmp_path: Path) -> None:
    baseline.unpack("40906767", tmp_path, only="django")
    (member,) = cluster = new_cluster(1)
    member.data_dir = tmp_path / "django/data"
    cluster.start()
    yearly = {"task": "shop.echo", "cron": "0 0 1 1 *", "args": ["periodic"]}
    project.options = {"ENDPOINTS": member.client_url, "SCHEDULES": {"yearly": yearly}}
    project.script(f"""{RESULTS}
        assert {{name: each.status for name, each in results.items()}} == dict(
            successful="SUCCESSFUL", failed="FAILED", running="RUNNING",
            retrying="READY", ready="READY", deferred="READY",
        )
        assert results["successful"].return_value == dict(a=[1, None])
        assert results["successful"].finished_at.year == 2023
        assert [each.exception_class for each in results["failed"].errors] == [OSError]
        assert [each.exception_class for each in results["retrying"].errors] == [ConnectionError]
        assert results["ready"].task.priority == 5
        assert results["deferred"].task.run_after.year == 2200
    """)

    # End the killed worker's claims, as their leases would in a day.
    claims = (kv for kv in member.client.everything() if b"/results/" not in kv.key)
    member.expire_leases(*{kv.lease for kv in claims if kv.lease})
    (tmp_path / "go").touch()
    project.worker()
    project.script(f"""{RESULTS}
        assert reach(results["ready"], "SUCCESSFUL").return_value == "ready"
        assert reach(results["retrying"], "SUCCESSFUL").attempts == 2
        assert reach(results["running"], "SUCCESSFUL").attempts == 2
        assert (results["deferred"].status, results["failed"].status) == ("READY", "FAILED")
    """)
    project.wait_for_note("echo periodic")

    # Once a result has expired, an old record would pass for that of a removed task.
    member.expire_leases(*{kv.lease for kv in member.client.everything() if b"/result:" in kv.key})
    outcome = project.script("""
        import json
        from pathlib import Path
        ids = json.loads(Path("django/ids.json").read_text())
        try:
            print(task_backends["default"].get_result(ids["ready"]).status)
        except Exception as error:
            print(type(error).__name__)
    """)
    assert outcome == "TaskResultDoesNotExist"
