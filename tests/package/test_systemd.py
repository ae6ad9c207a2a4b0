"""The systemd unit, its settings, and the documented commands that use them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from esker.node.config.load import load
from tests.age_keys import new_key
from tests.docs.pages import Step, pattern, steps
from tests.tidy.source import ROOT
from tests.waiting import wait_until

FOLDER = ROOT / "cluster-configs/systemd"
INSTALL, START, *USE, REMOVE = steps(
    ROOT / "docs/installation.md", test="tests/package/test_systemd.py"
)
"""The commands of the page that need a machine with systemd."""

Run = Callable[[str], subprocess.CompletedProcess[str]]
"""Runs a shell command on the systemd machine."""


def test_settings_are_valid() -> None:
    lines = (FOLDER / "esker.env").read_text().splitlines()
    config = load([], dict(line.split("=", 1) for line in lines if line and line[0] != "#"))
    assert config.name in config.initial_cluster
    assert config.data_dir == "/var/lib/esker/data"


@pytest.mark.parametrize("name", ["esker.service", "esker-backup.service"])
def test_systemd_accepts_the_unit(tmp_path: Path, name: str) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not installed")
    unit = tmp_path / name
    text, count = re.subn(r"/opt/esker/bin/esker(ctl)?\b", "/bin/true", (FOLDER / name).read_text())
    assert count == 1
    unit.write_text(text)
    command = ["systemd-analyze", "verify", str(unit)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and name not in done.stderr, done.stderr  # A typo only warns.


def test_the_member_is_never_given_up() -> None:
    """By default, systemd gives up after five starts in ten seconds, and stops a service if
    the kernel kills one of its children."""
    lines = set((FOLDER / "esker.service").read_text().splitlines())
    assert lines >= {"StartLimitIntervalSec=0", "Restart=always", "OOMPolicy=continue"}


def docker(*arguments: str, seconds: float = 60) -> subprocess.CompletedProcess[str]:
    """Run a Docker command. The output includes stderr."""
    return subprocess.run(
        ["docker", *arguments],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=seconds,
        check=False,
    )


@pytest.fixture
def machine() -> Iterator[Run]:
    """A container running systemd, with esker installed as the page describes."""
    made = subprocess.run(
        [ROOT / "tests/docker/base.sh"], capture_output=True, text=True, check=False
    )
    assert made.returncode == 0, made.stderr
    base = made.stdout.strip()
    if base.startswith("skipped: "):
        pytest.skip(base.removeprefix("skipped: "))
    name = f"esker-systemd-{os.getpid()}"
    settings = [f"--build-arg=BASE_IMAGE={base}", f"--build-arg=INSTALL={INSTALL.text}"]
    file = "--file=tests/docker/systemd.Dockerfile"
    try:
        built = docker(
            "build", "--network=host", *settings, file, f"--tag={name}", ".", seconds=300
        )
        assert built.returncode == 0, built.stdout
        started = docker(
            *("run", "--detach", f"--name={name}", "--network=none", "--env=container=docker"),
            *("--cgroupns=private", "--tmpfs=/run", "--tmpfs=/tmp", "--cap-add=SYS_ADMIN"),
            *("--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined", name),
        )
        assert started.returncode == 0, started.stdout
        run = partial(docker, "exec", name, "sh", "-c")
        wait_until("systemd runs", lambda: run("systemctl is-system-running").stdout == "running\n")
        # This machine has no C compiler.
        assert "Build: interpreted" in run("/opt/esker/bin/esker --version").stdout
        yield run
    finally:
        docker("rm", "--force", "--volumes", name)
        docker("image", "rm", "--force", name)


def check(run: Run, step: Step) -> None:
    """Run a command of the page, and compare its output."""
    done = run(step.text)
    assert done.returncode == 0, f"{step.text}\n{done.stdout}"
    if step.output is not None:
        assert pattern(step.output).fullmatch(done.stdout.strip()), f"{step}\n{done.stdout}"


def check_backup(run: Run) -> None:
    *install, start = steps(ROOT / "docs/backups.md", test="tests/package/test_systemd.py")
    run(f"echo {new_key().splitlines()[-1]} >backup.key")
    for step in install:
        check(run, step)
    run("sed -i 's/10.0.0.1/127.0.1.1/' /etc/esker/esker-backup.env")
    check(run, start)
    verify = "/opt/esker/bin/eskerctl backup verify /var/lib/esker-backup --key-file backup.key"
    wait_until("the backup equals the cluster", lambda: "cluster: ok" in run(verify).stdout)
    assert "encryption: ok" in run(verify).stdout
    run("systemctl disable --now esker-backup")
    assert run("systemctl show --property=Result --value esker-backup").stdout == "success\n"
    run("rm -r /etc/systemd/system/esker-backup.* /var/lib/esker-backup /var/lib/private/esker-*")


@pytest.mark.docker
@pytest.mark.timeout(900)
def test_commands_of_the_page(machine: Run) -> None:
    # This machine has none of the addresses in the file. The command only notices because the
    # member notifies systemd when it is ready to serve.
    failed = machine(START.text)
    assert failed.returncode != 0 and "Job for esker.service failed" in failed.stdout
    machine("systemctl stop esker")
    machine("sed -i -e 's/10.0.0.1/127.0.1.1/g' -e 's/,n2=.*//' /etc/esker/esker.env")
    for step in (START, *USE):
        check(machine, step)

    assert machine("systemctl reload esker").returncode == 0
    journal = "journalctl --unit esker"
    wait_until("it reloads", lambda: "reopened the logs" in machine(journal).stdout)
    machine("echo ETCD_AUDIT_LOG=/var/log/esker/audit.log >>/etc/esker/esker.env")
    machine("systemctl kill --signal=TERM esker")
    state = "systemctl show --property=NRestarts --property=ActiveState esker"
    restarted = {"NRestarts=1", "ActiveState=active"}
    wait_until("esker is started again", lambda: set(machine(state).stdout.split()) == restarted)
    assert machine("/opt/esker/bin/eskerctl get color").stdout == "color\nred\n"
    machine("/opt/esker/bin/eskerctl put audited yes")
    wait_until("it is logged", lambda: "audited" in machine("cat /var/log/esker/audit.log").stdout)

    check_backup(machine)

    machine("systemctl stop esker")
    assert "Deactivated successfully" in machine("journalctl --unit esker --lines 3").stdout
    check(machine, REMOVE)
    left = machine("find / -xdev -name '*esker*' -not -path '/usr/src/*'")
    assert left.stdout == ""
