"""A task exists if and only if its transaction commits. The site is `project/commits.py`."""

from __future__ import annotations

import json
import random
import signal
import socket
import subprocess
import time

import pytest

import esker
from tests.cluster.harness import Member
from tests.django.conftest import Project
from tests.waiting import wait_until


def echoes(project: Project) -> list[str]:
    return sorted(each.removeprefix("echo ") for each in project.notes() if each.startswith("echo"))


def test_a_task_waits_for_all_transactions(project: Project) -> None:
    project.call("commits.nested")


def test_the_worker_delivers_what_the_site_could_not(project: Project) -> None:
    project.call("commits.only_one_database_commits")
    assert project.run("-m", "drive", "call", "commits.die_after_the_commit").returncode < 0
    project.call("commits.other_code_raises")
    project.worker()
    expected = ["after a callback", "after a receiver", "before a receiver", "not put"]
    wait_until("they have run", lambda: len(echoes(project)) >= len(expected))
    assert echoes(project) == expected


def test_manual_commits(project: Project) -> None:
    project.variables = {"DATABASE": json.dumps({"AUTOCOMMIT": False})}
    project.call("commits.manually")
    project.worker()
    project.variables = {}
    project.call("commits.drained")
    assert echoes(project) == ["committed", "committed in a block"]


def test_a_manual_database_that_is_only_read_holds_no_task_back(project: Project) -> None:
    project.call("commits.beside_a_manual_database", OTHER=json.dumps({"AUTOCOMMIT": False}))


@pytest.mark.parametrize("options", ["", "-c default_transaction_read_only=on"])
def test_a_second_alias_of_one_database(new_project: Project, postgresql, options: str) -> None:
    other = postgresql | {"OPTIONS": {"options": f"-c statement_timeout=20s {options}"}}
    new_project.variables = {"DATABASE": json.dumps(postgresql)}
    new_project.migrate()
    for router in {}, {"ROUTED": ""}:
        new_project.call("commits.through_two_aliases", OTHER=json.dumps(other), **router)


def test_an_unreachable_second_database_hides_no_result(project: Project) -> None:
    project.call("commits.look_from_a_coroutine", OTHER=json.dumps({"NAME": "missing/other.db"}))


def test_a_second_database_that_is_down_holds_up_only_its_own_tasks(project: Project) -> None:
    project.run("-m", "drive", "call", "commits.in_both_databases")
    project.call("commits.other_code_raises")
    worker = project.worker(OTHER=json.dumps({"NAME": "missing/other.db"}))
    project.wait_for_note("echo after a callback")
    worker.terminate()
    worker.wait(30)
    project.worker()
    project.wait_for_note("echo both")


@pytest.mark.parametrize("router", [{}, {"ROUTED": ""}], ids=["not migrated", "router"])
def test_a_second_database_without_the_table_is_refused(project: Project, router) -> None:
    project.variables = {"OTHER": json.dumps({"NAME": "new.db", "ATOMIC_REQUESTS": True}), **router}
    assert "esker.W001" in project.manage("check").stderr
    project.call("commits.in_a_database_without_the_table")


def test_a_member_that_cannot_start_is_an_outage(project: Project) -> None:
    project.options = {"SECRET": "s" * 32, "FLAGS": {"no_such_flag": 1}}
    project.call("commits.without_a_member")


@pytest.mark.parametrize("fault", ["die_after_the_put", "lose_a_response"])
def test_a_finished_task_is_not_delivered_again(
    project: Project, alone: Member, fault: str
) -> None:
    project.options = {"ENDPOINTS": [alone.client_url], "RESULT_TTL": 1}
    task_id = project.run("-m", "drive", "call", f"commits.{fault}").stdout.strip()
    with esker.connect_blocking(alone.client_url) as kv:
        kv.put(old := "tasks/default/receipts/old", str(int(time.time()) - 3600))
        project.worker()
        project.call("commits.age_the_row_once_its_result_is_gone", task_id)
        assert echoes(project) == ["put"]
        wait_until("the old receipt is deleted", lambda: not kv.get(old))
        assert kv.get(f"tasks/default/receipts/{task_id}")


def test_a_site_works_during_an_outage(project: Project, alone: Member) -> None:
    project.options = {"ENDPOINTS": [alone.client_url]}
    alone.kill()
    project.worker()
    project.call("commits.during_an_outage")
    project.call("commits.only_outside_of_a_transaction")
    alone.start()
    wait_until("they have run", lambda: len(echoes(project)) == 3)
    project.call("commits.look_from_a_coroutine")


def test_a_full_queue_fails_no_transaction(project: Project) -> None:
    project.options = {"FLAGS": {"quota_backend_bytes": 8 << 20}}
    late = project.call("commits.fill_the_queue")
    project.options = {}
    project.worker()
    project.reach(late, "SUCCESSFUL")


def test_a_missing_migration_is_reported_at_startup(new_project: Project) -> None:
    def reports() -> tuple[bool, bool]:
        check, server = new_project.manage("check"), new_project.run("-m", "web")
        assert check.returncode == server.returncode == 0, server.stderr
        return "esker.W001" in check.stderr, "migrate" in server.stderr

    assert reports() == (True, True)
    assert new_project.manage("esker_worker").returncode == 1
    new_project.migrate()
    assert reports() == (False, False)
    assert new_project.manage("makemigrations", "--check", "--dry-run").returncode == 0


def test_a_silent_database_does_not_stop_the_site_from_starting(new_project: Project) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = dict(zip(("HOST", "PORT"), silent.getsockname(), strict=True))
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", **address}
        done = new_project.run("-m", "web", DATABASE=json.dumps(database))
    assert done.returncode == 0, done.stderr


@pytest.mark.timeout(300)
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
def test_orders_through_kills_and_deploys(
    engine: str, new_project: Project, alone: Member, request: pytest.FixtureRequest
) -> None:
    project = new_project
    project.options = {"ENDPOINTS": [alone.client_url]}
    database = (
        {"OPTIONS": {"timeout": 60}} if engine == "sqlite" else request.getfixturevalue(engine)
    )
    project.variables = {"DATABASE": json.dumps(database)}
    project.migrate()
    project.call("commits.create_orders")
    starters = {
        "site": lambda: project.start("drive", "call", "commits.place_orders"),
        "worker": lambda: project.worker("--ttl=2"),
    }
    running: dict[str, subprocess.Popen[bytes]] = {name: each() for name, each in starters.items()}

    def place_some_orders() -> None:
        wanted = project.notes().count("placed") + 20
        project.wait_for_note("placed", wanted)

    events = [
        (name, number)
        for name in ("site", "site", "site", "worker", "member")
        for number in (signal.SIGKILL, signal.SIGTERM)
    ]
    random.shuffle(events)
    for name, number in events:
        place_some_orders()
        if name == "member":
            alone.kill() if number == signal.SIGKILL else alone.stop()
            place_some_orders()
            alone.start()
            alone.wait_healthy()
        else:
            assert running[name].poll() is None, events
            running[name].send_signal(number)
            running[name].wait(60)
            running[name] = starters[name]()
    place_some_orders()
    running["site"].kill()
    running["site"].wait()
    project.call("commits.drained")
    orders = project.call("commits.print_orders").split()
    assert len(orders) > 100 and set(echoes(project)) == set(orders), events
