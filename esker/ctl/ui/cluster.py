"""A running etcd or esker as the console's source."""

from __future__ import annotations

import json
import os
from functools import partial

import msgspec

from esker.analyzer.analysis import Progress, analyze
from esker.analyzer.report_json import json_of
from esker.ctl.client import Client, b64
from esker.ctl.errors import UNIMPLEMENTED, CallError
from esker.ctl.locate import MemberNotFound, locate
from esker.ctl.quota import reported_quota
from esker.ctl.snapshot import download
from esker.ctl.space_source import etcd_settings
from esker.ctl.top_source import measure
from esker.ctl.transport import OpenCall
from esker.ctl.ui.source import About, Handler, Message, Reports, in_thread

_QUICK = (
    *("kv/range", "kv/put", "kv/deleterange", "kv/txn", "lease/leases", "lease/timetolive"),
    *("auth/user/get", "auth/role/get", "cluster/member/list"),
    *("maintenance/alarm", "maintenance/quota", "maintenance/member/status"),
    *("maintenance/quota/prefix", "maintenance/times"),
)
_SLOW = ("kv/compaction", "maintenance/member/defragment", "maintenance/space")
"""With `_QUICK`, all that is passed on as it is. These have no deadline."""


class ClusterSource:
    """Passes the console's requests on. For etcd, it also does what an esker member would do
    itself: it asks the other members for their status, and analyzes a snapshot.

    - `_endpoints`: where each member last answered, by ID.
    - `_quotas`: the quotas from etcd's metrics, by endpoint.

    The constructor raises CallError if the cluster is unreachable or rejects the credentials.
    """

    def __init__(self, client: Client, scratch: str) -> None:
        self._client = client
        self._patient = client.with_settings(command_seconds=None)
        self._snapshot = os.path.join(scratch, "snapshot")
        self._endpoints: dict[str, str] = {}
        self._quotas: dict[str, int] = {}
        _check_login(client)
        name = ", ".join(client.settings.endpoints)
        self.about = About("esker" if _is_esker(client) else "etcd", name, _user(client))
        self.handlers: dict[str, Handler] = {
            **{path: partial(in_thread, client.call, path) for path in _QUICK},
            **{path: partial(in_thread, self._patient.call, path) for path in _SLOW},
            "maintenance/top": partial(in_thread, self._top),
        }
        if self.about.kind == "etcd":
            self.handlers |= {
                "maintenance/member/status": partial(in_thread, self._status),
                "maintenance/member/defragment": partial(in_thread, self._defragment),
                "maintenance/space": Reports(self._analyze).space,
            }
        else:
            self.handlers["debug/history"] = partial(in_thread, self._history)

    def watch(self, request: Message) -> OpenCall:
        return self._client.open("watch", [request], None, self._client.settings.command_seconds)

    def close(self) -> None:
        pass

    def _top(self, _request: Message) -> Message:
        return {"report": msgspec.to_builtins(measure(self._client))}

    def _status(self, request: Message) -> Message:
        endpoint, status = self._locate(request.get("ID", ""))
        if not int(status.get("dbSizeQuota", 0)):  # Before 3.6, only the metrics have the quota.
            if endpoint not in self._quotas:
                self._quotas[endpoint] = _quota(self._client, endpoint)
            status["dbSizeQuota"] = self._quotas[endpoint]
        return status

    def _defragment(self, request: Message) -> Message:
        endpoint, _ = self._locate(request.get("ID", ""))
        return dict(self._patient.call("maintenance/defragment", {}, endpoint))

    def _locate(self, member_id: str) -> tuple[str, Message]:
        """Return the endpoint and the status of the member with this ID. Raises as `locate`."""
        members = self._client.call("cluster/member/list", {}).get("members", [])
        member = next((each for each in members if each["ID"] == member_id), None)
        if member is None:
            raise CallError("etcdserver: member not found")
        last = self._endpoints.get(member_id, "")
        try:
            endpoint, status = locate(self._client, member, last)
        except MemberNotFound:
            self._quotas.pop(last, None)  # It may be restarting with another quota.
            raise
        self._endpoints[member_id] = endpoint
        return endpoint, status

    def _history(self, _request: Message) -> Message:
        """Return the history of the member that the console takes for its own."""
        own = self._client.call("cluster/member/list", {})["header"]["member_id"]
        return dict(json.loads(self._client.get_page("/debug/history", self._locate(own)[0])))

    def _analyze(self, prefix: bytes, fresh: bool, progress: Progress) -> Message:
        """Analyze the last snapshot. Taking one loads etcd, so it is done only when asked for."""
        if fresh or not os.path.exists(self._snapshot):
            download(self._patient, None, f"{self._snapshot}.part")
            os.replace(f"{self._snapshot}.part", self._snapshot)
        return json_of(analyze(self._snapshot, prefix, progress, etcd_settings(self._client)))


def _check_login(client: Client) -> None:
    """Fail now, in the terminal, if every read would fail. The user need not be root."""
    try:
        client.call("kv/range", {"key": b64(b"\0"), "serializable": True, "count_only": True})
    except CallError as error:
        if not error.message.endswith("permission denied"):
            raise


def _is_esker(client: Client) -> bool:
    try:
        client.call("maintenance/quota", {})
    except CallError as error:
        if error.code != UNIMPLEMENTED:
            raise
        return False
    return True


def _user(client: Client) -> str:
    """Return the name whose roles the console should look up, or "" if there is none."""
    name = client.settings.user
    try:
        return name if name and "roles" in client.call("auth/user/get", {"name": name}) else ""
    except CallError as error:
        if not error.message.endswith("user name not found"):
            raise
        return ""  # The login has succeeded, so authentication is disabled.


def _quota(client: Client, endpoint: str) -> int:
    """Return the quota from a member's metrics, or 0 if it has none or serves them elsewhere."""
    try:
        return reported_quota(0, client.get_page("/metrics", endpoint))
    except CallError:
        return 0
