"""A worker for the queue `q`. A job's payload is the name of a function here, and its argument.

The program's arguments are the endpoint, `asyncio`, `threads` or `processes`, and the options of
`work` and of `ProcessLimits` as JSON. It prints a line with a process ID when a job starts.
"""

import asyncio
import contextvars
import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time

import esker
from esker.client import ProcessLimits, op

endpoint, mode, options, limits = *sys.argv[1:3], *map(json.loads, sys.argv[3:])
tenant = contextvars.ContextVar("tenant", default="nobody")
ballast = []


def say(word, pid=None):
    os.write(1, f"{word} {pid or os.getpid()}\n".encode())


def sleep(_job, seconds):
    time.sleep(float(seconds))


def hold_the_gil(_job, seconds):
    ctypes.PyDLL(None).sleep(int(seconds))


def spin_in_c(_job, _argument):
    sum(range(10**15))


def run_program(_job, seconds):
    with subprocess.Popen(["sleep", seconds]) as program:
        say("program", program.pid)
    assert program.returncode == 0


def abandon_program(_job, seconds):
    say("program", subprocess.Popen(["sleep", seconds]).pid)
    raise KeyError


def crash(_job, how):
    ctypes.string_at(0) if how == "segfault" else os.kill(os.getpid(), signal.SIGKILL)


def grow(_job, megabytes):
    ballast.append(b"x" * (int(megabytes) << 20))


def swap_tenant(job, name):
    job.set_result(tenant.get())
    tenant.set(name)


def write(job, key):
    job.on_done(op.put(key + "/done", ""))
    kv.put(key, "")


def write_after_removal(job, key):
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    kv.queue("q").remove(job.id)
    kv.put(key, "")


def end_a_fork(job, _argument):
    while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        time.sleep(0.01)
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[100])
    child.start()
    child.terminate()
    child.join()
    job.set_result(str(child.exitcode))


def handle(job):
    say("started")
    name, argument = job.value.decode().split()
    globals()[name](job, argument)


async def handle_async(job):
    say("started")
    await asyncio.sleep(float(job.value.split()[1]))


async def work_async():
    async with esker.connect(endpoint) as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(client.queue("idle").work(handle_async))
        tasks.create_task(client.queue("q").work(handle_async, **options))


signal.signal(signal.SIGHUP, signal.SIG_DFL)
try:
    if mode == "asyncio":
        asyncio.run(work_async())
    kv = esker.connect_blocking(endpoint)
    if mode == "threads":
        threading.Thread(target=kv.queue("q").work, args=[handle], kwargs=options).start()
        kv.queue("idle").work(handle)
    kv.queue("q").work(handle, processes=ProcessLimits(**limits), **options)
finally:
    say("finally")
