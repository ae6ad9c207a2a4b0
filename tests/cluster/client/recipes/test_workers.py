"""`work` in a program of its own: signals, and the pool of child processes."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.waiting import wait_until

PROGRAM = Path(__file__).with_name("worker_program.py")


@pytest.fixture
def member(shared):
    return shared


class Worker(subprocess.Popen):
    def heard(self, word):
        """Return the process ID in the next line with this word."""
        return next(int(line.split()[1]) for line in self.stdout if line.startswith(word))


@pytest.fixture
def start(member):
    def start(mode="processes", limits=(), **options):
        options = json.dumps({"ttl": 600, "retry_after": 600} | options), json.dumps(dict(limits))
        command = [sys.executable, PROGRAM, member.endpoint, mode, *options]
        worker = stack.enter_context(Worker(command, stdout=subprocess.PIPE, text=True))
        stack.callback(worker.kill)
        return worker

    with ExitStack() as stack:
        yield start


@pytest.fixture
def jobs(blocking):
    return blocking.queue("q")


def put(jobs, **payloads):
    for name, payload in payloads.items():
        jobs.put(payload, id=name, keep=600)


def reach(jobs, job_id, state):
    wait_until(f"{job_id} is {state}", lambda: jobs.get(job_id).state == state)
    return jobs.get(job_id)


def status_of(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return ["gone"]


def is_dead(pid):
    return status_of(pid)[0] in ("gone", "Z")


def parent_of(pid):
    return int(status_of(pid)[1])


# -- stopping


@pytest.mark.parametrize("mode", ["asyncio", "threads", "processes"])
def test_signals_drain_and_then_run_the_callers_cleanup(start, jobs, mode):
    put(jobs, short="sleep 0.5", long="sleep 600", unstarted="sleep 0")
    worker = start(mode, concurrency=2, drain=2)
    worker.heard("started"), worker.heard("started")
    for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGTERM):
        worker.send_signal(number)
    assert worker.heard("finally") and worker.wait(30) == 0
    left = [(job.id, job.state, job.attempts) for job in jobs.list()]
    assert left == [("long", "ready", 0), ("unstarted", "ready", 0)]


@pytest.mark.parametrize("mode", ["asyncio", "processes"])
def test_a_second_interrupt_ends_the_drain(start, blocking, jobs, mode):
    put(jobs, long="sleep 600")
    worker = start(mode, drain=600)
    worker.heard("started")
    worker.send_signal(signal.SIGINT)
    wait_until("it drains", lambda: blocking.count("q/claimed:", prefix=True) == 2)
    worker.send_signal(signal.SIGINT)
    assert worker.heard("finally") and worker.wait(30)
    assert [(job.state, job.attempts) for job in jobs.list()] == [("ready", 0)]


def test_a_kill_during_the_drain_costs_no_attempt(start, blocking, jobs, member):
    put(jobs, long="run_program 600")
    worker = start(drain=600)
    child, program = worker.heard("started"), worker.heard("program")
    worker.terminate()
    wait_until("it drains", lambda: blocking.count("q/claimed:", prefix=True) == 2)
    worker.kill()
    wait_until("its processes are dead", lambda: is_dead(child) and is_dead(program))
    member.expire_leases()
    with jobs.take(wait=30) as job:
        assert job.attempt == 1


def test_a_signal_to_every_process_costs_no_attempt(start, jobs):
    put(jobs, program="run_program 600")
    worker = start(drain=600)
    child, program = worker.heard("started"), worker.heard("program")
    for pid in (worker.pid, parent_of(child), child, program):
        os.kill(pid, signal.SIGTERM)
    assert worker.wait(30) == 0
    assert [(job.state, job.attempts) for job in jobs.list()] == [("ready", 0)]


@pytest.mark.parametrize("mode", ["threads", "processes"])
def test_sigterm_still_ends_the_fork_of_a_handler(start, jobs, mode):
    put(jobs, fork="end_a_fork -")
    start(mode)
    assert reach(jobs, "fork", "done").result == b"-15"


# -- child processes


def test_a_job_is_stopped_at_its_time_limit(start, jobs):
    put(jobs, python="run_program 600", c="spin_in_c -", next="sleep 0")
    program = start(concurrency=2, limits={"time_limit": 1}).heard("program")
    for job_id, place in (("python", "run_program"), ("c", "spin_in_c")):
        job = reach(jobs, job_id, "delayed")
        assert job.attempts == 1 and place in job.error
        assert job.history[0].error_type.endswith("TimeLimitExceeded")
    assert is_dead(program) and reach(jobs, "next", "done")


def test_a_removed_job_is_stopped_and_not_retried(start, jobs):
    put(jobs, long="run_program 600")
    program = start(retry_after=0).heard("program")
    assert jobs.remove("long")
    (attempt,) = reach(jobs, "long", "removed").history
    assert attempt.error_type.endswith("JobRemoved") and "run_program" in attempt.error
    assert is_dead(program) and not jobs.count()


def test_a_crash_or_a_held_gil_harms_no_other_job(start, jobs):
    put(jobs, gil="hold_the_gil 3", killed="crash kill", segfault="crash segfault")
    worker = start(concurrency=3, ttl=2)
    assert reach(jobs, "gil", "done").attempts == 0
    assert [reach(jobs, each, "delayed").attempts for each in ("killed", "segfault")] == [1, 1]
    assert "string_at" in jobs.get("segfault").error and worker.poll() is None


def test_the_programs_of_a_failed_attempt_end(start, jobs):
    put(jobs, careless="abandon_program 600")
    program = start().heard("program")
    wait_until("the program has ended", lambda: is_dead(program))


@pytest.mark.parametrize("how", ["revoked", "frozen"])
def test_the_child_of_a_lost_claim_is_killed(start, jobs, member, how):
    put(jobs, long="run_program 600")
    worker = start(ttl=2)
    child, program = worker.heard("started"), worker.heard("program")
    if how == "frozen":
        worker.send_signal(signal.SIGSTOP)
        with jobs.take() as job:
            assert job.attempt == 2 and is_dead(child) and is_dead(program)
    else:
        member.expire_leases()
        assert worker.heard("started") != child and is_dead(child) and is_dead(program)


def test_the_jobs_of_a_killed_pool_start_again_together(start, jobs, member):
    put(jobs, first="sleep 600", second="sleep 600")
    for _ in range(2):
        worker = start(concurrency=2)
        worker.heard("started"), worker.heard("started")
        worker.kill()
        member.expire_leases()
    assert [job.attempts for job in jobs.list()] == [1, 1]


def test_a_worker_without_its_fork_server_gives_back_and_fails(start, jobs):
    put(jobs, long="sleep 600")
    worker = start(ttl=5)
    child = worker.heard("started")
    os.kill(parent_of(child), signal.SIGKILL)
    assert worker.wait(30) == 1 and is_dead(child)
    assert [(job.state, job.attempts) for job in jobs.list()] == [("ready", 0)]


def test_a_child_is_replaced_after_many_jobs_or_once_it_has_grown(start, jobs):
    put(jobs, a="sleep 0", b="sleep 0", c="grow 200", d="sleep 0", e="sleep 0")
    worker = start(limits={"max_jobs": 2, "max_memory": 200 << 20})
    a, b, c, d, e = (worker.heard("started") for _ in range(5))
    assert a == b != c != d == e
    wait_until("they have exited", lambda: is_dead(a) and is_dead(c))


def test_a_child_has_fresh_context_variables_and_fenced_writes(start, blocking, jobs):
    put(jobs, a="swap_tenant acme", b="swap_tenant other", c="write kept")
    put(jobs, d="write_after_removal late")
    start()
    reach(jobs, "d", "removed")
    assert [jobs.get(each).result for each in "ab"] == [b"nobody"] * 2
    assert [pair.key for pair in blocking.range("k", "m")] == [b"kept", b"kept/done"]
