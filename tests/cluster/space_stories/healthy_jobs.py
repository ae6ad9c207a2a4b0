"""Healthy databases of real programs that queue, schedule and log jobs: a second held-out check.

The workloads were chosen without knowledge of the report's rules. Do not adjust one to make a test
pass.

The recordings were made with etcd 3.7.1 and these PyPI packages:

taskflow        TaskFlow 6.5.0 with etcd3gw 2.8.0, which are imported
apscheduler     APScheduler 3.11.4 with etcd3 0.12.0, which are imported. The latter needs
                PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python.
salt            Salt 3007.8 with etcd3-py 0.1.6; 3008 no longer has the etcd returner. Its programs
                must be on the PATH, in a virtual environment of their own, because etcd3-py and
                etcd3 install the same module.
"""

from __future__ import annotations

import getpass
import importlib
import json
import random
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.cluster.client import Client
from tests.cluster.harness import serving, wait_until
from tests.cluster.space_stories.healthy import WAIT_SECONDS, while_running
from tests.cluster.space_stories.large_cluster import APPS, TEAMS
from tests.cluster.space_stories.objects import digest
from tests.cluster.space_stories.story import Story


def _address(store: Client) -> dict[str, object]:
    url = urlsplit(store.url)
    return {"host": url.hostname, "port": url.port}


@contextmanager
def taskflow(_: Path, store: Client) -> Iterator[None]:
    """An API posts changes to load balancers in bursts. Three workers claim and consume them."""
    backends = importlib.import_module("taskflow.jobs.backends")
    errors = importlib.import_module("taskflow.exceptions")
    settings = _address(store) | {"board": "etcd", "path": "balancers", "api_path": "/v3/"}
    actions = ("create_member", "update_member", "delete_member", "update_listener", "update_pool")
    choices = random.Random(0)

    def post_burst(board: Any) -> None:
        for _ in range(choices.randint(4, 20)):
            balancer = choices.randrange(120)
            arguments = {
                "loadbalancer_id": str(uuid.UUID(digest(balancer)[:32])),
                "project_id": digest(TEAMS[balancer % len(TEAMS)])[:32],
                "address": f"10.0.{balancer}.{choices.randrange(2, 250)}",
                "protocol_port": choices.choice((80, 443, 8080)),
            }
            board.post(choices.choice(actions), details={"store": arguments})

    def work(board: Any) -> None:
        for job in board.iterjobs(only_unclaimed=True, ensure_fresh=True):
            try:
                board.claim(job, board.name, expiry=30)
            except errors.UnclaimableJob:
                continue
            time.sleep(random.uniform(0.02, 0.15))
            finish = board.abandon if random.random() < 0.02 else board.consume
            finish(job, board.name)

    with ExitStack() as stack:
        names = ("api", "worker-1", "worker-2", "worker-3")
        api, *workers = (stack.enter_context(backends.backend(name, settings)) for name in names)
        with ThreadPoolExecutor(len(workers)) as threads:
            for burst in range(80):
                if burst == 40:
                    store.compact(store.revision(), physical=True)
                post_burst(api)
                list(threads.map(work, workers))
        post_burst(api)
        yield


@contextmanager
def apscheduler(_: Path, store: Client) -> Iterator[None]:
    """A service schedules nightly reports, periodic polls, and reminders that users may cancel."""
    schedulers = importlib.import_module("apscheduler.schedulers.background")
    defaults = {"coalesce": True, "misfire_grace_time": 60}
    scheduler = schedulers.BackgroundScheduler(timezone="UTC", job_defaults=defaults)
    scheduler.add_jobstore("etcd", close_connection_on_exit=True, **_address(store))
    choices = random.Random(0)

    def add(kind: str, subject: str, trigger: str, **when: object) -> Any:
        arguments = {"subject": subject, "callback": f"https://app.example.com/{kind}/{subject}"}
        job = {"id": f"{kind}-{subject}", "name": kind, "kwargs": arguments}
        return scheduler.add_job("builtins:dict", trigger, **job, **when)

    scheduler.start(paused=True)
    try:
        for number in range(300):
            add("report", f"customer-{number}", "cron", hour=number % 6, minute=number * 7 % 60)
        for team in TEAMS:
            for app in APPS:
                seconds = choices.choice((10, 30, 60, 300))
                add("poll", f"{team}-{app}", "interval", seconds=seconds, jitter=2)
        add("flush", "outbox", "interval", seconds=5)
        scheduler.resume()
        for number in range(400):
            delay = timedelta(seconds=choices.choice((15, 60, 3600, 86400)))
            job = add("reminder", digest(number)[:12], "date", run_date=datetime.now(UTC) + delay)
            time.sleep(0.3)
            if number % 10 == 0:
                job.remove()
            elif number % 10 == 1:
                job.reschedule("date", run_date=datetime.now(UTC) + 2 * delay)
        yield
    finally:
        scheduler.shutdown()


@contextmanager
def salt(directory: Path, store: Client) -> Iterator[None]:
    """Three masterless minions run scheduled checks, and keep each result in etcd for a day."""
    periods = {"test.ping": 5, "status.loadavg": 5, "status.cpustats": 15, "status.meminfo": 15}
    settings = {f"etcd.{name}": value for name, value in _address(store).items()}
    settings |= {"etcd.require_v2": False, "etcd.ttl": 86400, "user": getpass.getuser()}
    settings |= {"master_type": "disable", "file_client": "local", "multiprocessing": False}
    settings["schedule"] = {
        check: {"function": check, "seconds": seconds, "returner": "etcd", "return_job": False}
        for check, seconds in periods.items()
    }
    with ExitStack() as stack:
        for name in ("web-1", "worker-1", "db-1"):
            root = directory / name
            root.mkdir()
            (root / "minion").write_text(json.dumps(settings | {"id": name, "root_dir": str(root)}))
            command = ["salt-minion", f"--config-dir={root}", "--disable-keepalive"]
            stack.enter_context(serving(command, root))
        latest_job = b"/salt/return/minions/db-1"
        wait_until("a result arrives", lambda: store.get(latest_job) is not None, WAIT_SECONDS)
        time.sleep(120)
        yield


HEALTHY_JOBS = [
    Story(
        "healthy-taskflow",
        while_running(taskflow),
        "Three TaskFlow workers consumed 80 bursts of 4 to 20 jobs; compacted after 40.",
        culprits=0,
    ),
    Story(
        "healthy-apscheduler",
        while_running(apscheduler),
        "APScheduler has 341 recurring jobs and was given 400 reminders; never compacted.",
        culprits=0,
    ),
    Story(
        "healthy-salt",
        while_running(salt),
        "Three Salt minions ran checks for two minutes; results expire in a day; never compacted.",
        culprits=0,
    ),
]
