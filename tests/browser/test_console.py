"""Every view of the console, used as a reader would."""

from __future__ import annotations

import json
import re

import pytest

from esker.objects.units import human_bytes
from tests.browser.page import Page
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster
from tests.cluster.json_client import ApiError, b64
from tests.cluster.workloads import NOISY, twenty_clients
from tests.waiting import wait_until

HOSTILE = {
    b"evil/<script>window.pwned=1": b"<script>window.pwned=1</script>",
    b'evil/"><img src=x onerror=window.pwned=1>': b'"><img src=x onerror=window.pwned=1>',
    "evil/\u202egnp.exe".encode(): "\u202eright to left\x07\x1b[31m".encode(),
    b"evil/\xff\x00\xfe": bytes(range(256)),
    b"evil/json": json.dumps({"<b>": "<img src=x onerror=window.pwned=1>"}).encode(),
    b"evil/k8s": b"k8s\0\x0a\xff\xff\xff\xff\x0f<script>",
    b"evil/large": b"<i>" + b"x" * (1 << 20),
}


def test_a_lost_leader(cluster: Cluster, page: Page) -> None:
    leader, follower = cluster.wait_leader(), cluster.followers()[0]
    page.open(follower)
    page.shows("All three members are healthy.")
    leader.kill()
    page.shows(f"{leader.name} is unreachable.", "h1")
    page.shows("One more failure will stop all writes.")
    page.shows(f"{cluster.wait_leader().name} became leader in term", ".events")
    leader.start()
    page.shows("All three members are healthy.", "h1")
    page.shows(f"{leader.name} is reachable again", ".events")


def test_top_names_the_noisy_prefix(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    with twenty_clients([member]):
        page.open(member, "top")
        page.shows(NOISY, "[aria-label=Client] tbody tr:first-child")
        page.shows("event-flood", "[aria-label='Kubernetes writer'] tbody tr:first-child")
        page.click("Errors/s")
        page.shows("Errors/s", "[aria-sort]")
    member.kill()
    page.shows("The load cannot be measured")


def test_keys_and_their_past(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    client = member.client
    client.put(b"app/limits", b'{"rate": 1, "paths": ["/api"]}')
    old = client.put(b"app/limits", b'{"rate": 2, "paths": ["/api"]}')
    client.put(b"app/title", b"Shop")
    client.put(b"other", b"1")
    page.open(member, "data")
    page.click("app/ 2")
    page.shows("title", ".rows")
    page.click("limits 3")
    page.shows('"rate": 2', ".value")
    page.press("h")
    page.shows('"rate": 1,', ".diff")
    page.shows('+ "rate": 2,', ".diff")

    page.go(f"data/app/?rev={old}")
    page.shows("The store at revision", ".tools")
    page.hides("title", ".rows")
    page.click("Back to now")
    page.shows("title", ".rows")

    page.click("title 4")
    page.click("Edit")
    page.fill("dialog textarea", "Corner shop")
    page.click("Save")
    page.shows("Corner shop", ".value")
    kv = client.get(b"app/title")
    assert kv is not None and kv.value == b"Corner shop"
    page.click("Delete")
    page.click("Delete", "dialog button")
    page.hides("title", ".rows")
    assert client.get(b"app/title") is None

    page.press("/")
    page.fill("input[type=search]", "lim\n")
    page.shows("limits", ".rows")


def test_json_keeps_all_digits(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    value = {"id": 2**63 - 2, "7": [1.0, {}, [], None], "text": 'a", [b]: \\'}
    member.client.put(b"job", json.dumps(value).encode())
    value["id"] = 2**63 - 1
    member.client.put(b"job", json.dumps(value).encode())
    page.open(member, "data/?key=job")
    assert page.field(".value").text == json.dumps(value, indent=2)
    page.press("h")
    page.shows(str(2**63 - 2), ".diff .minus")
    page.shows(str(2**63 - 1), ".diff .plus")


def test_values_are_never_markup(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    for key, value in HOSTILE.items():
        member.client.put(key, value)
    page.open(member, "data/evil/")
    page.shows("<script>window.pwned=1", ".rows")
    page.shows("\\u{202e}gnp.exe", ".rows")
    page.shows("\\xff\\x00\\xfe", ".rows")
    links = page.run("return [...document.querySelectorAll('.rows a')].map(a => a.hash)")
    assert len(links) == len(HOSTILE)
    for link in links:
        for tab in ("", "&tab=history"):
            page.go(link[1:] + tab)
            page.shows("created", ".entry")
            foreign = "return document.querySelectorAll('img, i, script:not([src])').length"
            assert page.run(foreign) == 0
    page.go("now/evil/")
    page.shows("No events yet", ".stream")
    for key, value in HOSTILE.items():
        member.client.put(key, value)
    page.shows("<script>window.pwned=1</script>", ".log")
    page.go("space")
    page.shows("<script>window.pwned=1", ".largest")
    assert page.run("return [typeof window.pwned, document.images.length]") == ["undefined", 0]


def test_a_full_database_is_recovered(new_cluster: NewCluster, page: Page) -> None:
    cluster = new_cluster(3, quota_backend_bytes=12 << 20, auto_compaction_retention="0").start()
    client = cluster[0].client
    with pytest.raises(ApiError, match="space exceeded"):
        for _ in range(100):
            client.put(b"report", bytes(1 << 20))
    page.open(cluster[0], "space")
    page.shows("The database is full.", "h1")
    page.shows("% of the file", ".cards")
    page.shows("1 report", ".tile")
    page.shows("history", ".space-bar")
    page.click("Make it writable")
    page.shows("Clients can no longer read older revisions.", "dialog")
    page.click("Start")
    page.shows("now", "dialog .done")
    page.click("Close")
    page.shows("is in use.", "h1")
    page.wait("the bar is short", lambda: filled(page) < 25)
    page.shows("live data 1.0 MB", ".space-bar")
    page.shows("report 1 1.0 MB", ".largest")
    page.hides("Make it writable", ".causes")
    assert client.put(b"report", b"done") > 0
    assert [int(member.client.status()["dbSize"]) < 4 << 20 for member in cluster] == [True] * 3


def test_a_prefix_is_limited(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    member.client.put(b"jobs/1", bytes(900_000))
    page.open(member, "space")
    page.click("Limit a prefix")
    page.fill("dialog [name=prefix]", "jobs/")
    page.fill("dialog [name=size]", "1")
    page.click("Set the quota")
    page.shows("900 kB", ".prefix-quotas")
    with pytest.raises(ApiError, match="space exceeded"):
        member.client.put(b"jobs/2", bytes(200_000))
    member.client.put(b"jobs/2", bytes(50_000))
    page.shows("950 kB", ".prefix-quotas")
    page.click("Remove")
    page.click("Remove the quota")
    page.shows("None.", ".prefix-quotas")
    member.client.put(b"jobs/2", bytes(200_000))


def filled(page: Page) -> float:
    """Return how full the bar in the Space view is, as a percentage."""
    widths = page.run("return [...document.querySelectorAll('.part')].map(e => e.style.width)")
    return sum(float(width.removesuffix("%")) for width in widths)


def test_the_space_follows_other_clients(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1, quota_backend_bytes=32 << 20, auto_compaction_retention="0").start()[0]
    client = member.client
    # With 16 MB of free pages, the member might defragment before the user does.
    for _ in range(130):
        client.put(b"report", bytes(100 << 10))
    # An analysis commits the writes, so the page starts with the final sizes.
    client.call("maintenance/space", {})
    page.open(member, "space")
    page.shows("report", ".cards")
    before, analyses = filled(page), page.requests("maintenance/space")

    client.put(b"report", bytes(1 << 20))
    revision = client.put(b"report", b"small")
    page.wait("the bar grows", lambda: filled(page) > before + 2)
    page.shows("not analyzed yet", ".space-bar")
    polls = page.requests("member/list")
    page.wait("the page polls again", lambda: page.requests("member/list") > polls)
    assert page.requests("maintenance/space") == analyses

    client.call("kv/compaction", {"revision": revision, "physical": True})
    page.hides("Compact", ".actions")
    page.hides("history", ".space-bar")
    page.click("Defragment")
    page.click("Defragment", "dialog button")
    page.click("Close")
    page.shows("No client is at fault", ".causes")
    page.shows("off the scale", ".space-bar")


def test_an_alarm_is_disarmed_and_the_history_stays(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    client = member.client
    old = client.put(b"color", b"red")
    client.put(b"color", b"green")
    # No member has this ID, so none disarms the alarm automatically.
    client.call("maintenance/alarm", {"action": "ACTIVATE", "memberID": "7", "alarm": "NOSPACE"})
    page.open(member, "space")
    page.shows("color", ".largest")
    page.click("Disarm the alarm")
    page.click("Disarm")
    page.click("Close")
    page.shows("is in use.", "h1")
    client.put(b"color", b"blue")
    assert client.range(b"color", revision=old).kvs[0].value == b"red"


def test_a_user_with_few_permissions(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    client = member.client
    client.put(b"app/title", b"Shop")
    client.put(b"secret/key", b"hidden")
    for name in ("root", "reader"):
        client.call("auth/role/add", {"name": name})
        client.call("auth/user/add", {"name": name, "password": f"{name}-password"})
        client.call("auth/user/grant", {"user": name, "role": name})
    permission = {"permType": "READ", "key": b64(b"app/"), "range_end": b64(b"app0")}
    client.call("auth/role/grant", {"name": "reader", "perm": permission})
    client.call("auth/enable", {})

    page.open(member, "data")
    page.shows("This cluster requires authentication.", "dialog")
    page.fill("dialog input", "reader")
    page.fill("dialog input[type=password]", "wrong")
    page.click("Log in")
    page.shows("authentication failed", "dialog")
    page.fill("dialog input[type=password]", "reader-password")
    page.click("Log in")
    page.shows("app/", ".rows")
    assert "secret" not in page.text()
    page.click("app/")
    page.click("title 2")
    page.shows("Shop", ".value")
    assert "Delete" not in page.text(".entry")
    page.go("data/?key=secret/key")
    page.shows("permission denied", ".entry")
    page.go("space")
    page.shows("Only root can analyze")
    page.go("now")
    page.shows("No events yet", ".stream")


def test_events_and_leases(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    client = member.client
    leases = [int(client.call("lease/grant", {"TTL": 600})["ID"]) for _ in range(2)]
    for lease in leases:
        client.put(f"locks/report/{lease:x}".encode(), b"", lease=lease)
    page.open(member, "now")
    page.shows("No events yet", ".stream")
    page.shows(f"locks/report/{leases[0]:x}", ".leases")
    client.put(b"app/first", b"1")
    page.shows("app/first", ".log")
    page.press("p")
    page.shows("paused", ".rate")
    client.put(b"app/second", b"2")
    page.press("p")
    page.shows("app/second", ".log")
    client.call("lease/revoke", {"ID": str(leases[0])})
    page.shows("deleted", ".log")
    page.hides(f"{leases[0]:x}", ".leases")


def test_sizes_match_the_cli(new_cluster: NewCluster, page: Page) -> None:
    page.open(new_cluster(1).start()[0])
    digits = (0, 9, 10, 994, 995, 999, 1024, 1049, 1050, 1250, 1350, 9949, 9950, 9995)
    sizes = [number * 10**power for number in digits for power in range(13)]
    script = "return import('./lib/format.js').then(({ size }) => arguments[0].map(size))"
    assert page.run(script, [str(size) for size in sizes]) == [human_bytes(size) for size in sizes]


def luminance(color: str) -> float:
    """Return the brightness of a color such as "rgb(1, 2, 3)", from 0 for black to 1 for white."""
    red, green, blue = ((int(part) / 255) ** 2.2 for part in re.findall(r"\d+", color))
    return float(0.2126 * red + 0.7152 * green + 0.0722 * blue)


def test_the_dark_scheme(new_cluster: NewCluster, page: Page) -> None:
    """The page follows the system theme, and all text meets WCAG's 4.5:1 contrast ratio."""
    member = new_cluster(1).start()[0]
    member.client.put(b"limits", b'{"rate": 1, "path": "/api"}')
    page.emulate("setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "dark"}])
    background = "return getComputedStyle(document.body).backgroundColor"
    colors = "return [...document.querySelectorAll('body *')].map(e => getComputedStyle(e).color)"
    page.open(member)
    views = {
        "cluster": "healthy",
        "space": "largest",
        "data/?key=limits": "/api",
        "now": "no leases",
        "jobs": "No lock",
    }
    for place, shown in views.items():
        page.go(place)
        page.shows(shown, "main")
        darkest = min(map(luminance, page.run(colors)))
        assert (darkest + 0.05) / (luminance(page.run(background)) + 0.05) >= 4.5, place
    page.click("system")
    assert luminance(page.run(background)) > 0.8


def test_a_phone_and_the_keyboard(new_cluster: NewCluster, page: Page) -> None:
    """No view is wider than the screen, and each of them has a key."""
    member = new_cluster(1).start()[0]
    member.client.put(b"a/" + b"long" * 60, b"v" * 300)
    page.emulate(
        "setDeviceMetricsOverride", width=360, height=740, deviceScaleFactor=2, mobile=True
    )
    page.open(member)
    page.shows("The only member is healthy.")
    for key, shown in zip("2341", ("is in use", "a/", "No event", "healthy"), strict=True):
        page.press(key)
        page.shows(shown, "main")
        assert page.run("return document.documentElement.scrollWidth") == 360


def test_the_address_of_a_member_leads_to_the_console(new_cluster: NewCluster, page: Page) -> None:
    member = new_cluster(1).start()[0]
    page.driver.get(member.client_url)
    page.shows("healthy")
    member.kill()
    page.shows("This member is not responding.")
    member.start()
    wait_until("the member responds", member.client.healthy)
    page.shows("healthy")
