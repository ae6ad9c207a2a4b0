"""The messages that only the console and eskerctl use. They are not part of etcd's API."""

from __future__ import annotations

import msgspec

from esker.protocol.fields import Header, Json, Uint64
from esker.protocol.messages import ApiMessage, Response


class DescribeRequest(ApiMessage):
    """Asks for values in readable form.

    - `values`: one value to show, or several revisions of one to compare, newest first.
    - `reveal`: do not hide their contents.
    """

    values: list[bytes] = msgspec.field(default_factory=list)
    reveal: bool = False


class DescribeResponse(ApiMessage):
    """`description` is the result of `esker.objects.describe.describe`."""

    description: Json = b""


class JobRequest(ApiMessage):
    """One step of an undo, a space recovery or the Jobs view. See `esker.ctl.ui.jobs`."""

    job: str = ""
    revision: int = 0
    member: Uint64 = 0
    key: bytes = b""
    range_end: bytes = b""
    previewed: int = 0
    job_id: bytes = b""


class JobResponse(ApiMessage):
    result: Json = b""


class TopResponse(Response):
    """`report` is a `node.traffic.report.Report`. The header has no revision."""

    revision: Header = 0
    report: Json = b""


class TimesResponse(Response):
    """`times` has `now`, the member's clock, and `samples` (see `timeline.py`), in Unix seconds."""

    revision: Header = 0
    times: Json = b""
