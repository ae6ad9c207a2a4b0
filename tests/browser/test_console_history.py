"""The charts of the Cluster view."""

from __future__ import annotations

from pathlib import Path

from selenium.webdriver import ActionChains

from tests.browser.page import Page
from tests.browser.ui_process import eskerctl_ui
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import running_etcd
from tests.waiting import wait_until

REQUESTS, DISK = '.chart[data-id="Requests"]', '.chart[data-id="Disk, p99"]'
SERVE_HISTORY = """
const [history, real] = [arguments[0], window.fetch];
window.fetch = (url, init) =>
  String(url).endsWith("debug/history") ? Promise.resolve(Response.json(history)) : real(url, init);
"""


def test_the_charts_show_what_happened_before_the_page_was_opened(
    new_cluster: NewCluster, page: Page, tmp_path: Path
) -> None:
    member = new_cluster(1).start()[0]

    def has_a_point() -> bool:
        member.client.put(b"a", b"1")
        return b'"hour":[[' in member.client.send("GET", "/debug/history")[1]

    wait_until("the member has a point", has_a_point)
    with eskerctl_ui(tmp_path, "--endpoints", member.client_url) as url:
        for console in (f"{member.client_url}/ui/", url):
            page.visit(console, "cluster")
            page.shows("requests", '.chart[data-id="Latency, p99"] .readout')
            assert "Waiting" not in page.text(".trends")
            assert " ms" in page.text(f"{DISK} .level")
            assert "/s" in page.text(f"{REQUESTS} .level")


def test_spans_axes_and_the_pointer(new_cluster: NewCluster, page: Page) -> None:
    page.open(new_cluster(1).start()[0], "space")
    columns = ["time", "reads", "writes", "errors", "revisions", "request", "round_trip"]
    columns += ["fsync", "commit", "in_use", "file"]
    day = [
        [time, 0, 700 if time < 80_000 else 30, 0, 0, None, None, 0.004, None, 10**6, 10**6]
        for time in range(120, 86_401, 120)
    ]
    page.run(SERVE_HISTORY, {"now": 86_400, "columns": columns, "hour": day[-30:], "day": day})
    page.go("cluster")
    page.shows("0 200/s 400/s 600/s 800/s", f"{REQUESTS} .level")
    assert page.text('.spans [aria-pressed="true"]') == "6 h"
    assert page.text(f"{DISK} .readout") == "WAL fsync 4 ms database commit \N{EN DASH}"
    assert "writes 30/s" in page.text(REQUESTS)
    ActionChains(page.driver).move_to_element(page.field(f"{REQUESTS} .plot")).perform()
    page.shows("writes 700/s", REQUESTS)
    page.click("1 h")
    page.shows("0 10/s 20/s 30/s", f"{REQUESTS} .level")


def test_for_etcd_the_page_collects_what_it_can(page: Page, tmp_path: Path) -> None:
    with (
        running_etcd(tmp_path) as etcd,
        eskerctl_ui(tmp_path, "--endpoints", etcd.client_url) as url,
    ):
        page.visit(url, "cluster")
        page.shows("etcd keeps no history", ".trends")
        page.shows("revisions 0/s", ".readout")
        assert page.text(".chart h3") == "Writes Database size"
