"""Undo in the console: on a key's history, on a deleted key and on a prefix."""

from __future__ import annotations

from pathlib import Path

from tests.browser.page import Page
from tests.browser.ui_process import eskerctl_ui
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import running_etcd
from tests.cluster.workloads import contents, fill_and_delete
from tests.etcd_snapshots import unpack


def confirm(page: Page, result: str) -> None:
    page.click("Undo", "dialog button")
    page.shows(result, "dialog")
    page.click("Close")


def test_one_key(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    for key, value in ((b"color", b"red"), (b"color", b"green"), (b"colors", b"2")):
        member.client.put(key, value)
    page.open(member, "data/?key=color&tab=history")
    page.click("Undo to here")
    page.shows("Undo to revision 2 color Overwrite 1 key", "dialog")
    confirm(page, "Put back 1 of 1 key. To revert this, undo to revision 4.")
    page.shows("Revision 5", ".steps")
    assert contents(member) == {b"color": b"red", b"colors": b"2"}

    member.client.delete(b"color")
    page.go("data/?key=color&rev=3")
    page.click("Undo this key to here")
    page.shows("Restore 1 key", "dialog")
    confirm(page, "Put back 1 of 1 key.")
    assert contents(member) == {b"color": b"green", b"colors": b"2"}


def test_a_prefix(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    for lease, key in enumerate((b"/app/alive", b"/app/expired"), 1):
        member.client.call("lease/grant", {"ID": lease, "TTL": 600})
        member.client.put(key, b"hunter2", lease)
    revision = fill_and_delete(member, 200)
    member.client.call("lease/revoke", {"ID": 2})
    for key in (b"/app/000001", b"/app/<b>new", b"/app0"):
        member.client.put(key, b"wrong")
    member.client.put(b"/app/lock", b"", 1)
    page.open(member, f"data//app/?rev={revision}")
    page.click("Undo this prefix to here")
    page.shows("Restore 199 keys", "dialog")
    page.shows("Overwrite 1 key /app/000001 Delete 1 key /app/<b>new", "dialog")
    page.shows("Skip 1 key: its lease has expired /app/expired", "dialog")
    page.shows("Skip 1 key: it had a lease, and may be a released lock /app/alive", "dialog")
    page.shows("Skip 1 key: it has a lease, and may be a lock that is held /app/lock", "dialog")
    page.shows(f"eskerctl undo /app/ --to {revision} --leased-keys", "dialog")
    page.shows("This takes 2 transactions", "dialog")
    assert "hunter2" not in page.text()
    member.client.put(b"/app/000002", b"newer")
    confirm(page, "Skipped 1 key: it changed after the preview /app/000002")
    restored = {b"/app/%06d" % number: b"v" for number in range(200)}
    others = {b"/app/000002": b"newer", b"/app0": b"wrong", b"/app/lock": b""}
    assert contents(member) == restored | others

    revision = fill_and_delete(member, 1001)
    page.open(member, f"data//app/?rev={revision}")
    page.click("Undo this prefix to here")
    page.shows(f"up to 1,000 keys or 16 MiB. Run: eskerctl undo /app/ --to {revision}", "dialog")
    page.click("OK")
    member.client.compact(revision + 1)
    page.click("Undo this prefix to here")
    page.shows(f"--to {revision} --backup DESTINATION", "dialog")


def test_etcd(page: Page, tmp_path: Path) -> None:
    with (
        running_etcd(tmp_path) as etcd,
        eskerctl_ui(tmp_path, f"--endpoints={etcd.client_url}") as url,
    ):
        page.visit(url, f"data/?rev={fill_and_delete(etcd, 3)}")
        page.click("Undo this prefix to here")
        page.shows("All keys Restore 3 keys", "dialog")
        etcd.client.put(b"/app/000000", b"newer")
        confirm(page, "Put back 2 of 3 keys.")
        assert list(contents(etcd).values()) == [b"newer", b"v", b"v"]


def test_a_snapshot_is_read_only(page: Page, tmp_path: Path) -> None:
    snapshot = unpack("kubernetes-controllers-3.6", tmp_path)
    with eskerctl_ui(tmp_path, "--from", str(snapshot)) as url:
        page.visit(url, "data//registry/?key=/registry/deployments/shop/web&tab=history")
        page.shows("autoscaler changed", ".overall")
        assert "Undo" not in page.text()
        page.click(page.text(".steps li:nth-child(2) h3 a"))
        page.shows("The store at revision")
        page.shows("kind: Deployment", ".value")
        assert "Undo" not in page.text()
