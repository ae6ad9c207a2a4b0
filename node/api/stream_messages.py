"""The message that etcd 3.7 adds for `KV/RangeStream`, whose request is a RangeRequest."""

from __future__ import annotations

from esker.node.api.messages import ApiMessage, RangeResponse


class RangeStreamResponse(ApiMessage):
    """One part of a list. Only the last part has `more`, `count` and a header; the revision of the
    others is 0.
    """

    range_response: RangeResponse | None = None
