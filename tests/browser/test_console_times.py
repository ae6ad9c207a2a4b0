"""The times of revisions in the console."""

from __future__ import annotations

import re

import pytest

from tests.browser.page import Page
from tests.cluster.conftest import NewCluster
from tests.cluster.test_times import sampled

pytestmark = pytest.mark.extended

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
