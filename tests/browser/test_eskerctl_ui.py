"""The console under `eskerctl ui`, the page of `space -w html`, and Kubernetes objects."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from selenium.webdriver import ActionChains

from tests.browser.page import Page
from tests.browser.ui_process import ESKERCTL, KUBERNETES, eskerctl_ui
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import running_etcd
from tests.cluster.json_client import ApiError, b64
from tests.etcd_snapshots import unpack
from tests.waiting import wait_until

SECRET = b'{"apiVersion": "v1", "kind": "Secret", "data": {"a": "%b"}}'
SECRETS = {
    b"manifest": SECRET,
    b"app/secrets/db": b"%b",
    b"app/api_key": b"\xff%b",
    b"app/config": b'{"user": "ann", "Password": "%b"}',
    b"app/escaped": b'{"\\u0070wd": "%b"}',
    b"app/consumer": b'{"key-auth": {"key": "%b"}}',
    b"filer/identity": b"\x0a\x07%b\x00",
    b"app/url": b"postgres://ann:%b@db/shop",
    b"app/pem": b"-----BEGIN PRIVATE KEY-----\n%b",
}


def test_a_kubernetes_snapshot(page: Page, tmp_path: Path) -> None:
    with eskerctl_ui(tmp_path, "--from", str(unpack(KUBERNETES, tmp_path))) as url:
        page.visit(url)
        page.shows("Never compacted, and 56 % is history", "h1")
        page.shows("monitoring", ".largest")
        assert page.text("nav") == "Space Data"
        page.shows("v40", ".tile")
        page.field(".tile[title^='/registry/deployments/shop/web']").click()
        page.shows("autoscaler changed spec.replicas 5 times", ".overall")
        page.shows("spec.replicas \u2212 10 + 8", ".change")
        page.click("Value")
        page.shows("kind: Deployment", ".value")
        page.shows("replicas: 8", ".value")
        assert not {"Edit", "Delete", "New"} & set(page.text("button").split())

        page.go("data//registry/secrets/shop/?key=/registry/secrets/shop/db")
        page.shows(" bytes>", ".value")
        page.click("Show values")
        page.hides(" bytes>")
        page.shows("password: ", ".value")


def test_a_snapshot_that_is_full_of_leases(page: Page, tmp_path: Path) -> None:
    with eskerctl_ui(tmp_path, "--from", str(unpack("leaked-leases", tmp_path))) as url:
        page.visit(url)
        page.shows("4,614 leases have no keys", ".verdict")
        assert "`" not in page.text(".finding")


def test_a_full_etcd_without_its_gateway(page: Page, tmp_path: Path) -> None:
    with running_etcd(tmp_path, quota_backend_bytes=2_000_000) as etcd:
        with pytest.raises(ApiError, match="space exceeded"):
            for _ in range(1000):
                etcd.client.put(b"color", b"x" * 100_000)
        etcd.stop()
        etcd.flags["enable-grpc-gateway"] = "false"
        etcd.start()
        status = [*ESKERCTL, "--endpoints", etcd.client_url, "alarm", "list"]
        wait_until("etcd serves", lambda: subprocess.run(status, check=False).returncode == 0)
        with eskerctl_ui(tmp_path, "--endpoints", etcd.client_url) as url:
            page.visit(url)
            page.shows("The database is full.", "h1")
            page.shows("of 2.0 MB", ".members")
            page.go("space")
            page.shows("color", ".tile")
            page.shows("still work. The details are from a snapshot", ".verdict")
            page.click("Make it writable")
            page.shows("etcd blocks all requests", "dialog")
            page.click("Start")
            page.click("Close")
            page.shows("is in use.", "h1")
            page.shows("1 revision, 0% history", ".tile")

            page.go("data/?key=color")
            page.click("Edit")
            page.fill("dialog textarea", "teal")
            page.click("Save")
            page.click("Show values")
            page.shows("teal", ".value")


def test_an_esker_with_the_credentials_of_eskerctl(
    new_cluster: NewCluster, page: Page, tmp_path: Path
) -> None:
    member = new_cluster(1).start()[0]
    client = member.client
    client.put(b"app/title", b"Shop")
    client.put(b"other/key", b"1")
    for name in ("root", "app"):
        client.call("auth/role/add", {"name": name})
        client.call("auth/user/add", {"name": name, "password": "pw"})
        client.call("auth/user/grant", {"user": name, "role": name})
    permission = {"permType": "READWRITE", "key": b64(b"app/"), "range_end": b64(b"app0")}
    client.call("auth/role/grant", {"name": "app", "perm": permission})
    client.call("auth/enable", {})
    endpoints = f"--endpoints={member.client_url}"
    anonymous = subprocess.run([*ESKERCTL, "ui", endpoints], capture_output=True, check=False)
    assert b"log in with --user" in anonymous.stderr

    with eskerctl_ui(tmp_path, endpoints, "--user=app:pw") as url:
        page.visit(url, "data")
        page.shows("app/", ".rows")
        assert "other" not in page.text()
        page.go("now/app/")
        page.shows("No events yet", ".stream")

        def seen() -> bool:
            command = [*ESKERCTL, endpoints, "--user=app:pw", "put", "app/live", "now"]
            subprocess.run(command, capture_output=True, check=True)
            return "app/live" in page.text(".log")

        page.wait("an event arrives", seen)
        page.go("space")
        page.shows("Only root can analyze")
        call = (
            "return fetch('../v3/auth/disable', {method: 'POST', body: '{}'}).then(r => r.text())"
        )
        assert "this console cannot call" in page.run(call)
    page.shows("eskerctl ui is not responding", "#banner")


def test_a_member_hides_secrets_everywhere(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    page.visit(f"{member.client_url}/ui/", "now")
    page.shows("No events yet", ".stream")
    page.wait(
        "the watch is open", lambda: member.client.put(b"x", b"") > 0 and "x" in page.text(".log")
    )
    for key, template in SECRETS.items():
        for word in (b"hunter1", b"hunter2"):
            member.client.put(key, template % word)
    page.shows("app/pem", ".log")
    assert "hunter" not in page.driver.page_source

    for key in SECRETS:
        for tab in ("", "&tab=history"):
            page.go(f"data/?key={key.decode()}{tab}")
            page.shows(key.decode(), ".entry h1")
            page.shows("changed" if tab else "bytes>", ".summary" if tab else ".value")
            assert "hunter" not in page.driver.page_source, key

    page.go("data/?key=manifest&tab=history")
    page.shows("data.a changed", ".summary")
    page.click("Show values")
    page.shows("hunter1 + hunter2", ".change")
    page.click("Edit")
    assert "hunter2" in str(page.field("dialog textarea").get_attribute("value"))


def test_a_small_database_with_similar_names(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    for number in range(12):
        member.client.put(b"/a/service%02dconfig" % number, bytes(1000))
    member.client.put(b"/b", bytes(80_000))
    page.open(member, "space")
    page.shows("Nothing needs doing", ".verdict")
    assert page.field(".bar .part.live").size["width"] > 100
    names = page.text(".tile[title^='/a/service'] b").split()
    assert len(set(names)) == len(names) == 12
    assert not page.run(
        "return [...document.querySelectorAll('.tile b')].some(b => b.scrollWidth > b.clientWidth)"
    )


def test_the_standalone_page(page: Page, tmp_path: Path) -> None:
    command = [*ESKERCTL, "space", "--from", str(unpack(KUBERNETES, tmp_path)), "-w", "html"]
    path = tmp_path / "space.html"
    path.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
    page.visit(path.as_uri())
    page.shows("deployments/shop/web", ".tile")
    ActionChains(page.driver).move_to_element(page.field(".finding")).perform()
    page.shows("1", ".tile.lit .badge")
    page.field(".tile a[title^='/registry/secrets/monitoring/']").click()
    page.shows("40 keys", ".scale")
    assert page.run("return performance.getEntriesByType('resource').length") == 0
