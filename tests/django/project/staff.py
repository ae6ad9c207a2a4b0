"""Requests to the admin, for test_failures.py."""

from datetime import timedelta

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.db import transaction
from django.test import Client
from django.utils import timezone
from shop import echo, fail_with, notify, reach, wait_for

LIST = "/admin/esker/task/"
MARKUP = "<script>alert(1)</script>"


def user_who_can(*actions):
    user, _ = User.objects.get_or_create(username="+".join(actions) or "nothing", is_staff=True)
    names = [f"{action}_task" for action in actions]
    user.user_permissions.set(Permission.objects.filter(codename__in=names))
    client = Client(SERVER_NAME="127.0.0.1")
    client.force_login(user)
    return client


def listed(client, **query):
    html = client.get(LIST, query).text
    return {part.split('"')[0] for part in html.split('name="_selected_action" value="')[1:]}


def act(client, action, result, query="", **more):
    client.post(LIST + query, {"action": action, "_selected_action": result.id, "index": 0, **more})
    result.refresh()
    return result.status


def look_retry_and_cancel():
    done = reach(echo.enqueue(MARKUP), "SUCCESSFUL")
    failed = reach(fail_with.enqueue(MARKUP + chr(0xDCFF)), "FAILED")
    running = reach(wait_for.enqueue("ever"), "RUNNING")
    ready = [echo.using(queue_name="mail").enqueue(number) for number in range(120)]

    outsider, viewer = user_who_can(), user_who_can("view")
    for page in LIST, f"{LIST}{failed.id}/change/":
        assert outsider.get(page).status_code == 403
        html = viewer.get(page).text
        assert "shop.fail_with" in html and "OSError: &lt;script&gt;" in html and MARKUP not in html
    assert MARKUP not in viewer.get(f"{LIST}{done.id}/change/").text
    assert viewer.get(f"{LIST}unknown%00/change/").status_code == 302
    assert viewer.get(f"{LIST}{failed.id}/delete/").status_code == 403

    retrier, canceler = user_who_can("view", "retry"), user_who_can("view", "cancel")
    for state, result in ("done", done), ("dead", failed), ("running", running):
        assert listed(retrier, state=state) == {result.id} == listed(retrier, q=result.id)
    assert listed(retrier, q="FAIL_") == {failed.id}
    pages = listed(retrier, state="ready") | listed(retrier, state="ready", p=2)
    assert pages == {each.id for each in ready}

    assert act(viewer, "cancel", running) == act(retrier, "cancel", running) == "RUNNING"
    assert act(canceler, "retry", failed) == "FAILED" and failed.attempts == 1
    act(retrier, "retry", failed)
    assert reach(failed, "FAILED").attempts == 2
    act(canceler, "cancel", running)
    reach(running, "FAILED")
    assert listed(retrier, state="removed") == {running.id}
    assert LogEntry.objects.count() == 2
    act(canceler, "cancel", ready[0], "?state=ready", select_across=1)
    assert not listed(canceler, state="ready") and listed(canceler, state="dead") == {failed.id}


def look_during_an_outage():
    with transaction.atomic():
        result = echo.enqueue("waiting")
    client = user_who_can("view", "retry", "cancel")
    assert listed(client) == {result.id}
    assert "shop.echo" in client.get(f"{LIST}{result.id}/change/").text


def act_on_a_replaced_call():
    client, old = user_who_can("view", "retry", "cancel"), reach(notify.enqueue(1), "FAILED")
    new = notify.using(run_after=timezone.now() + timedelta(days=1)).enqueue(1)
    for action in "cancel", "retry":
        act(client, action, old)
        assert listed(client, state="delayed") == {new.id}
    assert act(client, "cancel", new) == "FAILED"
    reach(notify.enqueue(2), "FAILED")
    done = reach(notify.enqueue(2, fails=False), "SUCCESSFUL")
    act(client, "retry", done)
    assert not LogEntry.objects.filter(object_id=done.id).exists()
