"""Tasks and transactions, for test_outbox.py."""

import asyncio
import os
import random
import signal
import time
from contextlib import suppress
from datetime import UTC, datetime
from unittest import mock

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, connections, transaction
from shop import echo, note, raises

from esker.client import OutcomeUnknown, QueueFull, Unavailable
from esker.django.framework import TaskResultDoesNotExist, signals
from esker.django.models import Task
from esker.django.outbox import Outbox
from esker.django.store import Store


def waiting():
    return echo.get_backend().client.queue("tasks/default.default").count()


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def fail(**_):
    raise ConnectionError("the cache is down")


def nested():
    with transaction.atomic("other"):
        with transaction.atomic():
            kept = echo.enqueue("kept")
            with raises(KeyError), transaction.atomic():
                in_savepoint = echo.enqueue("savepoint")
                raise KeyError
        assert not waiting() and echo.get_result(kept.id).status == "READY"
    with raises(KeyError), transaction.atomic():
        rolled_back = echo.enqueue("rolled back")
        raise KeyError
    assert waiting() == 1 and not Task.objects.exists()
    for result in (in_savepoint, rolled_back):
        raises(TaskResultDoesNotExist, result.refresh)


def only_one_database_commits():
    """That leaves more rows than a worker reads at a time."""
    with raises(KeyError), transaction.atomic("other"):
        with transaction.atomic():
            for _ in range(250):
                echo.enqueue("half")
        raise KeyError


def other_code_raises():
    with raises(ConnectionError), transaction.atomic():
        transaction.on_commit(fail)
        echo.enqueue("after a callback")
    signals.task_enqueued.connect(fail)
    with transaction.atomic():
        never = echo.using(run_after=datetime(9000, 1, 1, tzinfo=UTC))
        raises(ValueError, never.enqueue, "never")
        raises(TypeError, echo.enqueue, "one argument", "too many")
        echo.enqueue("before a receiver")
        echo.enqueue("after a receiver")


def manually():
    echo.enqueue("rolled back")
    with transaction.atomic():
        echo.enqueue("rolled back in a block")
    transaction.rollback()
    echo.enqueue("committed")
    with transaction.atomic():
        echo.enqueue("committed in a block")
    transaction.commit()
    echo.enqueue("left open")


def die_after_the_commit():
    with transaction.atomic("other"):
        transaction.on_commit(die, "other")
        echo.enqueue("not put")


def die_after_the_put():
    """Its row then looks new, so that no worker deletes it yet."""
    with mock.patch.object(Outbox, "delete", die), transaction.atomic():
        print(echo.enqueue("put").id, flush=True)
        Task.objects.update(created=time.time() + 3600)


def age_the_row_once_its_result_is_gone(task_id):
    backend = echo.get_backend()
    while backend.store().find(task_id, backend.queues):
        time.sleep(0.1)
    assert Task.objects.update(created=0) == 1
    drained()


def drained():
    while Task.objects.exists() or waiting():
        time.sleep(0.1)


def during_an_outage():
    with transaction.atomic():
        echo.enqueue("in a transaction")
    echo.enqueue("outside of one")


def only_outside_of_a_transaction():
    async def view():
        echo.enqueue("the first to notice")

    asyncio.run(view())


def look_from_a_coroutine():
    async def view():
        raises(TaskResultDoesNotExist, echo.get_result, "unknown")

    asyncio.run(view())


def fill_the_queue():
    with raises(QueueFull):
        for _ in range(100):
            echo.enqueue("x" * 100_000)
    with transaction.atomic():
        late = echo.enqueue("x" * 250_000)
    assert Task.objects.get().id == late.id
    print(late.id)


def create_orders():
    connection.cursor().execute("create table orders (name text)")


def place_orders():
    """A third are rolled back. The pauses widen the windows in which a kill does the most harm."""

    def pause():
        time.sleep(random.uniform(0, 0.03))

    while True:
        name, is_rolled_back = random.randbytes(8).hex(), random.random() < 1 / 3
        with suppress(KeyError), transaction.atomic():
            connection.cursor().execute("insert into orders values (%s)", [name])
            transaction.on_commit(pause)
            echo.enqueue(name)
            if is_rolled_back:
                raise KeyError
        note("placed")
        pause()


def print_orders():
    cursor = connection.cursor()
    cursor.execute("select name from orders")
    print(*(name for (name,) in cursor.fetchall()))


def beside_a_manual_database():
    connections["other"].cursor().execute("select 1")
    with transaction.atomic():
        echo.enqueue("in a transaction")
    echo.enqueue("outside of one")
    assert waiting() == 2


def through_two_aliases():
    before = waiting()
    with transaction.atomic(), transaction.atomic("other"):
        echo.enqueue("once")
    assert waiting() == before + 1 and not Task.objects.exists()


def lose_a_response():
    add_once = Store.add_once

    def add_and_time_out(*arguments):
        add_once(*arguments)
        raise OutcomeUnknown("timed out")

    with mock.patch.object(Store, "add_once", add_and_time_out):
        print(echo.enqueue("put").id)
    Task.objects.update(created=time.time() + 3600)


def without_a_member():
    secret = settings.OPTIONS["SECRET"]
    with raises(Unavailable) as raised:
        echo.get_result("unknown")
    assert raised.exception.__suppress_context__
    assert secret not in repr(echo.get_backend().config)
    assert echo.enqueue("later").id == Task.objects.get().id


def in_both_databases():
    with transaction.atomic(), transaction.atomic("other"):
        transaction.on_commit(die)
        echo.enqueue("both")


def in_a_database_without_the_table():
    with raises(ImproperlyConfigured), transaction.atomic("other"):
        echo.enqueue("unprotected")
    with raises(ImproperlyConfigured), transaction.atomic(), transaction.atomic("other"):
        echo.enqueue("half protected")
    assert not waiting() and not Task.objects.exists()
