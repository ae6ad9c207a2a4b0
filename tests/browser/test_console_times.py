"""The times of revisions in the console."""

from __future__ import annotations

import re
from pathlib import Path

from tests.browser.page import Page
from tests.browser.ui_process import eskerctl_ui
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background
from tests.cluster.etcd_programs import running_etcd
from tests.cluster.revision_times import sampled, wait_backed_up

TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"


def test_the_history_and_the_findings_have_times(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    sampled(member, 1)
    for number in range(200):
        member.client.put(b"hot", b"%d" % number * 500)
    page.open(member, "space")
    page.shows("200 writes in ", ".pace")
    assert re.search(rf"per \w+\), between {TIME} and {TIME}\.", page.text(".pace"))
    page.go("data/?key=hot&tab=history")
    page.wait("a time", lambda: bool(re.search(f"version 200, .*{TIME}", page.text(".steps"))))
    page.go("data/?rev=100")
    page.wait("a time", lambda: bool(re.search(f"Written .*{TIME}", page.text(".past"))))


def test_etcd_has_times_from_a_backup(page: Page, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    with (
        running_etcd(tmp_path) as etcd,
        Background("backup", "run", backup, "--plain", at=etcd.client_url),
    ):
        wait_backed_up(backup, 1)
        wait_backed_up(backup, etcd.client.put(b"color", b"red"))
        with eskerctl_ui(tmp_path, "--endpoints", etcd.client_url, "--backup", backup) as url:
            page.visit(url, "data/?key=color&tab=history")
            page.wait("a time", lambda: bool(re.search(TIME, page.text(".steps"))))
