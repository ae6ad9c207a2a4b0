"""The project's tasks, and what its other modules share."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from datetime import timedelta
from unittest import TestCase

from django.conf import settings
from django.db import connection
from django.utils import timezone, translation

from esker.django import DoNotRetry, Retry
from esker.django.framework import signals

if "django_tasks" in settings.INSTALLED_APPS:
    from django_tasks import task
else:
    from django.tasks import task

raises = TestCase().assertRaises


def note(*words):
    with (settings.HOME / os.environ.get("NOTES", "notes")).open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")


def reach(result, status):
    while result.refresh() or result.status != status:
        time.sleep(0.02)
    return result


@task
def echo(value):
    note("echo", value)
    return value


@task(takes_context=True, queue_name="email" if "email" in os.environ.get("QUEUES", "") else "mail")
async def flaky(context, failures):
    if context.attempt <= failures:
        raise ConnectionError("the mail server is down")
    return context.attempt


@task
def unstorable(kind):
    note("unstorable", kind)
    return object() if kind == "type" else "x" * 300_000


@task
def wait_for(name):
    note("waiting", name)
    while not (settings.HOME / name).exists():
        time.sleep(0.02)


@task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@task
async def hang():
    try:
        await asyncio.sleep(600)
    finally:
        note("cleaned up")


@task(time_limit=0)
def be_patient():
    time.sleep(600)


@task
def next_year():
    return echo.using(run_after=timezone.now() + timedelta(days=365)).enqueue("late").id


@task
def localize():
    found = os.getpid(), translation.get_language(), timezone.get_current_timezone_name()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    return found


@task
def fail_with(text):
    raise OSError(text)


@task
def leave():
    sys.exit(3)


@task
def query():
    was_connected = connection.connection is not None
    connection.cursor().execute("select 1")
    return was_connected


@task(unique_key="{number}")
def reindex(number, reason=""):
    note("reindex", number)
    return number


@task(unique_key="{customer}")
def notify(customer, fails=True):
    if fails:
        raise DoNotRetry


@task(max_attempts=10)
def export():
    note("exporting")
    time.sleep(600)


@task
def convert():
    note(subprocess.Popen(["sleep", "600"]).pid)
    raise Retry(after=600)


@task(unique_key="")
def wait_for_once(name):
    wait_for.call(name)


@task(max_attempts=3)
def ask_for_a_retry(seconds):
    raise Retry(after=seconds)


@task(max_attempts=3)
async def give_up():
    raise DoNotRetry from KeyError("no such customer")


@task(max_attempts=1)
def charge():
    note("charging")
    time.sleep(600)


@task
def take_a_lock():
    with take_a_lock.get_backend().client.lock("stock"):
        return "locked"


if "OLD_RELEASE" not in os.environ:

    @task
    def novelty():
        return "new"


def on_signal(signal, task_result, **_):
    name = next(name for name, each in vars(signals).items() if each is signal)
    note(name, task_result.status, getattr(sys.exc_info()[0], "__name__", None))


if "SIGNALS" in os.environ:
    for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
        each.connect(on_signal)
