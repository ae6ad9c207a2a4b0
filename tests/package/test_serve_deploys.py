"""Whose member runs when programs of different releases, containers and users share a directory."""

from __future__ import annotations

import os
import shutil
import signal
import site
import socket
import sys
import venv
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import esker
from esker.client import Rejected, op
from tests.baseline.release import check_out
from tests.cluster.harness import free_port
from tests.package.programs import Program, Refused, flags_of, is_running
from tests.waiting import wait_until

NewProgram = Callable[..., Program]

SITE = 65534
# The capability lets that user read a Python or a checkout in root's home.
MAY_READ = "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"
AS_SITE = "setpriv", f"--reuid={SITE}", f"--regid={SITE}", "--clear-groups", *MAY_READ
AS_ROOT = "setpriv", "--securebits=+no_setuid_fixup", *MAY_READ

needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root and util-linux"
)


@pytest.fixture
def program() -> Iterator[NewProgram]:
    started: list[Program] = []

    def start(*arguments, **variables) -> Program:
        started.append(Program(*arguments, **variables))
        return started[-1]

    yield start
    for each in started:
        each.kill()


@pytest.fixture
def project() -> Iterator[Path]:
    """A folder of the site's user."""
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        os.chown(folder, SITE, SITE)
        yield Path(folder)


def wait_for_flag(program: Program, flag: str) -> None:
    wait_until(flag, lambda: flag in flags_of(program.evaluate("member.pid")))


def test_the_member_follows_the_newest_program(tmp_path) -> None:
    large = [op.put(str(number), "") for number in range(10)]
    with esker.serve(tmp_path, max_txn_ops=9) as old, old.connect_blocking() as kv:
        first = old.pid
        with esker.serve(tmp_path, max_txn_ops=9) as same:
            assert same.pid == first
        with kv.lock("held"), esker.serve(tmp_path) as new:
            assert not is_running(first)
            assert kv.txn(then=large)
            second = new.pid
        wait_until("the older settings are back", lambda: old.pid not in (0, second))
        with pytest.raises(Rejected, match="too many operations"):
            kv.txn(then=large)


def test_the_newest_remaining_program_is_next(tmp_path, program) -> None:
    programs = [program() for _ in range(4)]
    for limit, each in enumerate(programs, start=10):
        assert f"--max-txn-ops={limit}" in flags_of(each.serve(tmp_path, max_txn_ops=limit))
    programs.pop().kill()
    wait_for_flag(programs[0], "--max-txn-ops=12")
    programs.pop().evaluate("member.close()")
    wait_for_flag(programs[0], "--max-txn-ops=11")
    assert programs[0].put("color")


def test_the_workers_of_a_release_arrive_at_once(tmp_path, program) -> None:
    old, *workers = (program() for _ in range(4))
    old.serve(tmp_path)
    flags = {"listen_client_urls": f"http://127.0.0.1:{free_port()}"}
    for worker in workers:
        worker.ask(f"serve({str(tmp_path)!r}, {flags!r})")
    (pid,) = {worker.answer() for worker in workers}
    wait_until("the old program shares it", lambda: old.evaluate("member.pid") == pid)


def test_a_pruned_release_takes_nothing_with_it(tmp_path, program) -> None:
    (release := tmp_path / "release").symlink_to(sys.prefix)
    old = program(python=release / Path(sys.executable).relative_to(sys.prefix))
    old.serve(tmp_path / "kv")
    new = program()
    pid = new.serve(tmp_path / "kv")
    old.kill()
    release.unlink()
    revision = new.put("color")
    os.kill(pid, signal.SIGKILL)
    wait_until("a new process", lambda: new.evaluate("member.pid") not in (0, pid))
    assert new.put("color") == revision + 1


def test_an_old_program_that_calls_late_changes_nothing(tmp_path, program) -> None:
    old, new = program(), program()
    pid = new.serve(tmp_path, max_txn_ops=20)
    old.evaluate("globals().update(os=__import__('os'))")
    in_child = f"os._exit(serve({str(tmp_path)!r}, {{}}) != {pid})"
    assert old.evaluate(f"os.waitpid(os.fork() or {in_child}, 0)[1]") == 0
    assert old.serve(tmp_path) == pid
    assert old.put("color")
    assert new.evaluate("member.pid") == pid


@pytest.mark.parametrize("fault", ["name", "flag", "value", "certificate", "audit log", "port"])
def test_a_bad_release_never_stops_the_member(tmp_path, fault) -> None:
    own, taken, missing = free_port(), free_port(), tmp_path / "missing" / "file"
    good = {"name": "a", "listen_client_urls": f"http://127.0.0.1:{own}"}
    bad, cause = {
        "name": ({"name": "b"}, "'a'"),
        "flag": ({"no_such_flag": 1}, "--no-such-flag"),
        "value": ({"election_timeout": "soon"}, "soon"),
        "certificate": ({"cert_file": missing, "key_file": missing}, str(missing)),
        "audit log": ({"audit_log": missing}, str(missing)),
        "port": ({"listen_metrics_urls": f"http://127.0.0.1:{taken}"}, str(taken)),
    }[fault]
    with esker.serve(tmp_path, **good) as member, socket.create_server(("127.0.0.1", taken)):
        pid = member.pid
        with pytest.raises(esker.ServeError, match=cause):
            esker.serve(tmp_path, **good | bad).start()
        assert (member.pid, is_running(pid)) == (pid, True)
        with esker.serve(tmp_path, **good, max_txn_ops=9) as fixed:  # It needs the same port.
            assert fixed.pid != pid


def test_a_member_that_fails_despite_the_check_gives_the_directory_back(tmp_path, program) -> None:
    old = program()
    old.serve(tmp_path)
    revision = old.put("color")
    twice = f"http://127.0.0.1:{free_port()}"
    with pytest.raises(Refused, match=twice[-5:]):
        program().serve(tmp_path, listen_client_urls=twice, listen_peer_urls=twice)
    assert old.put("color") == revision + 1
    old.evaluate("member.ready_blocking(60)")


def test_a_program_whose_settings_no_longer_work_shares_an_older_member(tmp_path, program) -> None:
    oldest, middle, newest = program(), program(), program()
    oldest.serve(tmp_path, max_txn_ops=10)
    (logs := tmp_path / "logs").mkdir()
    middle.serve(tmp_path, audit_log=str(logs / "audit"))
    newest.serve(tmp_path)
    shutil.rmtree(logs)
    newest.kill()
    wait_for_flag(middle, "--max-txn-ops=10")
    oldest.kill()
    logs.mkdir()
    wait_for_flag(middle, f"--audit-log={logs / 'audit'}")
    assert middle.put("color")


@needs_root
def test_each_container_runs_its_own_member(tmp_path, program) -> None:
    """The first has no network, and lacks the second's Python. Its member dies with it."""
    data, image = tmp_path / "kv", tmp_path / "image"
    venv.create(image, symlinks=True)
    paths = next(image.glob("lib/*/site-packages")) / "all.pth"
    paths.write_text("\n".join(site.getsitepackages()))
    container = "unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"
    hidden = (*container, "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(image))
    first = program(hidden)
    first.serve(data)
    revision, port = first.put("color"), free_port()

    second = program(python=image / "bin/python")
    second.serve(data, listen_client_urls=f"http://127.0.0.1:{port}")
    with esker.connect_blocking(f"127.0.0.1:{port}") as kv:
        assert kv.get("color").mod_revision == revision
    assert first.put("color") == revision + 1

    third = program(hidden)
    third.serve(data)
    third.kill()
    with esker.connect_blocking(f"127.0.0.1:{port}", retry_timeout=60, fail_fast=False) as kv:
        assert kv.get("color").mod_revision == revision + 1


@needs_root
@pytest.mark.parametrize("is_first", [True, False])
def test_root_leaves_the_directory_to_its_owner(project, program, is_first) -> None:
    data = project / "var" / "kv"
    worker = program(AS_SITE)
    if not is_first:
        worker.serve(data)
    command = program(AS_ROOT, ROOT_PASSWORD="hunter2")
    pid = command.serve(data, max_txn_ops=9)
    assert "hunter2" not in Path(f"/proc/{pid}/environ").read_text()
    if is_first:
        assert worker.serve(data) == pid
    revision = command.put("color")
    command.evaluate("member.close()")
    assert worker.put("color") == revision + 1
    worker.evaluate("member.close()")
    assert {each.lstat().st_uid for each in project.rglob("*")} == {SITE}


@needs_root
def test_root_does_not_take_a_new_directory_from_a_group(project, program) -> None:
    os.chown(project, 0, SITE)
    project.chmod(0o2775)
    with pytest.raises(Refused, match=str(project)):
        program(AS_ROOT).serve(project / "kv")
    assert not any(project.iterdir())
    pid = program(AS_SITE).serve(project / "kv")
    assert program(AS_ROOT).serve(project / "kv") == pid


@needs_root
def test_root_keeps_its_own_data_in_another_user_s_folder(project, program) -> None:
    os.chown(project, 0, 0)
    with esker.serve(project) as member, member.connect_blocking() as kv:
        kv.put("color", "red")
    os.chown(project, SITE, SITE)
    with esker.serve(project) as member, member.connect_blocking() as kv:
        assert kv.get("color").value == b"red"
    with pytest.raises(Refused):
        program(AS_SITE).serve(project)


@pytest.mark.compat
def test_an_upgrade_from_the_last_release(tmp_path, program) -> None:
    data, old = tmp_path / "kv", program(**check_out(tmp_path))
    first = old.serve(data)
    revision = old.put("color")
    with pytest.raises(Refused, match="--no-such-flag"):
        program().serve(data, no_such_flag=1)
    assert old.evaluate("member.pid") == first
    new = program()
    assert "--max-txn-ops=9" in flags_of(new.serve(data, max_txn_ops=9))
    assert old.put("color") == revision + 1
    old.kill()
    assert new.put("color") == revision + 2


@pytest.mark.compat
def test_a_rollback_to_the_last_release(tmp_path, program) -> None:
    data, new = tmp_path / "kv", program()
    pid = new.serve(data)
    revision = new.put("color")
    old = program(**check_out(tmp_path))
    assert old.serve(data, max_txn_ops=9) == pid
    assert old.put("color") == revision + 1
    new.kill()
    wait_for_flag(old, "--max-txn-ops=9")
    assert old.put("color") == revision + 2
