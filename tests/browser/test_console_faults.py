"""Every view during membership changes, without quorum, and when a refresh fails."""

from __future__ import annotations

from pathlib import Path

from tests.browser.page import Page
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.operating import add, change_member, newcomer
from tests.waiting import wait_until

VIEWS = {"space": "The largest histories", "data/app/?key=app/color": "crimson", "now": "app/color"}
"""The views other than Cluster, and a text that each shows once it has loaded `write_key`'s key."""

FAIL_REQUESTS = """
const [path, status, body] = arguments;
const real = (window.realFetch ??= window.fetch);
window.fetch = async (url, options) =>
  String(url).endsWith(path) ? new Response(body, { status }) : real(url, options);
"""
RESTORE_REQUESTS = "window.fetch = window.realFetch"


def write_key(member: Member) -> None:
    lease = int(member.client.call("lease/grant", {"TTL": 600})["ID"])
    member.client.put(b"app/color", b"crimson", lease=lease)


def check_views_work(page: Page) -> None:
    for place, text in VIEWS.items():
        page.go(place)
        page.shows(text, "main")
        page.wait("there is no banner", lambda: not page.text("#banner"))
    page.go("cluster")


def test_an_unstarted_learner_and_a_dead_voter(
    cluster: Cluster, page: Page, tmp_path: Path
) -> None:
    leader, victim = cluster.wait_leader(), cluster.followers()[0]
    write_key(leader)
    page.open(leader)
    page.shows("All three members are healthy.", "h1")
    learner = add(leader, newcomer(cluster, "n4", tmp_path), learner=True)
    page.shows(f"{learner:x} has not started.", "h1")
    page.shows("3 of 3 voting members. 1 more member can fail.", ".verdict")
    victim.kill()
    page.shows(f"{victim.name} is unreachable.", "h1")
    page.open(leader)
    page.shows("2 of 3 voting members. One more failure will stop all writes.", ".verdict")
    check_views_work(page)
    change_member(leader, "cluster/member/remove", learner)
    page.shows(f"{learner:x} has left the cluster", ".events")


def test_a_member_joins_and_leaves(new_cluster: NewCluster, page: Page, tmp_path: Path) -> None:
    cluster = new_cluster(1).start()
    first, joining = cluster[0], newcomer(cluster, "n2", tmp_path)
    write_key(first)
    number = add(first, joining, learner=True)
    cluster.members.append(joining)
    joining.start()
    wait_until("the learner serves", lambda: bool(joining.client.status()["isLearner"]))
    page.open(first)
    page.shows("learner", ".members .role")
    page.shows("The only voting member is healthy.", "h1")
    check_views_work(page)

    page.open(joining)
    page.shows("this member is a learner", "#banner")
    change_member(first, "cluster/member/promote", number)
    page.shows("Both members are healthy.", "h1")
    check_views_work(page)
    change_member(first, "cluster/member/remove", number)
    page.shows("Cannot refresh", "#banner")
    assert "healthy" not in page.text()


def test_without_quorum(cluster: Cluster, page: Page) -> None:
    survivor, lost = cluster.wait_leader(), cluster.followers()
    write_key(survivor)
    page.open(survivor)
    page.shows("All three members are healthy.", "h1")
    for member in lost:
        member.kill()
    page.shows("The cluster has lost quorum.", "h1")
    for place, text in (("space", "is in use"), ("now", "cannot be read"), ("data/app/", "color")):
        page.open(survivor, place)
        page.shows("may be out of date", "#banner")
        page.shows(text, "main")
    page.go("data/app/?key=app/color")
    page.shows("Cannot read this key", ".entry")
    lost[0].start()
    page.shows("crimson", ".value")
    check_views_work(page)


def test_the_serving_member_restarts(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    write_key(member)
    page.open(member, "data/app/?key=app/color")
    page.shows("crimson", ".value")
    page.shows(member.name, ".state")
    member.kill()
    page.shows("Cannot read this key", ".entry")
    for place in ("cluster", "space", "now", "data/app/?key=app/color"):
        page.go(place)
        page.shows("this member is not responding. Last updated at", "#banner")
    member.start()
    page.shows("color", ".rows")
    page.shows("crimson", ".value")
    member.client.put(b"app/color", b"teal")
    page.shows("teal", ".value")
    assert page.text("#banner") == ""


def test_every_failed_refresh_is_visible(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    write_key(member)
    page.open(member)
    for path, status, body, text in (
        ("member/list", 429, '{"code": 8, "message": "too many requests"}', "too many requests"),
        ("member/list", 502, "<h1>Bad Gateway</h1>", "HTTP 502"),
        ("member/status", 500, '{"code": 13, "message": "disk on fire"}', "disk on fire"),
    ):
        page.shows("healthy", "h1")
        page.run(FAIL_REQUESTS, path, status, body)
        page.shows(text, "#banner")
        assert "healthy" not in page.text()
        page.run(RESTORE_REQUESTS)

    page.go("space")
    page.shows("app/color", ".largest")
    for path in ("maintenance/space", "debug/history"):
        page.run(FAIL_REQUESTS, path, 500, '{"code": 13, "message": "disk on fire"}')
        page.press("r")
        page.shows("disk on fire", "main")
        page.run(RESTORE_REQUESTS)
        page.press("r")
        page.hides("disk on fire")


def test_a_bug_in_the_console_is_visible(new_cluster: NewCluster, page: Page) -> None:
    page.open(new_cluster(1).start()[0])
    page.shows("healthy", "h1")
    page.run(FAIL_REQUESTS, "member/list", 200, "{}")
    page.shows("Cannot refresh", "#banner")
    assert "healthy" not in page.text()
    page.run(RESTORE_REQUESTS)
    page.shows("healthy", "h1")
    page.shows("Reload the page", "#banner")
    assert any("TypeError" in error for error in page.errors())


def test_outdated_keys_are_marked(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    write_key(member)
    page.open(member, "data/app/?key=app/color&tab=history")
    page.shows("The key was created.", ".entry")
    page.shows("color", ".rows")
    member.client.put(b"app/color", b"teal")
    member.client.put(b"app/size", b"large")
    page.shows("This key has changed", ".entry")
    page.click("Value")
    page.shows("teal", ".value")
    page.shows("Listed at revision 2.", ".tools")
    page.click("Reload", ".tools button")
    page.shows("size", ".rows")
    page.hides("Listed at", ".tools")


def test_a_repair(cluster: Cluster, page: Page) -> None:
    leader, victim = cluster.wait_leader(), cluster.followers()[0]
    page.open(leader)
    page.shows("All three members are healthy.", "h1")
    victim.kill()
    victim.wipe()
    victim.start(failpoints="install.before_current=sleep(4000)")
    page.shows(f"{victim.name} is being repaired.", "h1")
    page.shows("All three members are healthy.", "h1")
    page.shows("1 repair", ".members")
    page.shows(f"{victim.name} is repaired", ".events")
    assert "has left" not in page.text(".events")
