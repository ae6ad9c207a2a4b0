"""The Jobs view."""

from __future__ import annotations

from tests.browser.page import Page
from tests.cluster.conftest import NewCluster
from tests.cluster.workloads import PROCESS, shop


def test_queues_schedules_and_locks(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    with shop(member.client_url):
        page.visit(f"{member.client_url}/ui/", "jobs")
        page.shows("every 3600s", ".schedules")
        locks = page.text(".locks")
        assert PROCESS in locks and (locks.count("holder"), locks.count("waiter")) == (4, 1)
        assert ".esker" not in locks and "mail" not in locks and "10.0.0.1" not in locks

        page.click("shop/mail")
        page.shows("<b>down</b>", ".dead")
        assert "secret payload" not in page.text()
        page.click("Show values")
        page.shows("secret payload", ".dead")

        page.click("Remove", ".dead button")
        page.click("Remove", "dialog button")
        page.click("Retry 1 dead letter")
        page.click("Retry 1 dead letter", "dialog button")
        page.shows("second", ".ready")
        assert "first" not in page.text("main")
