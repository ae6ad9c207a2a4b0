"""The messages for prefix quotas, which only esker has."""

from __future__ import annotations

from typing import Annotated

from esker.protocol.fields import Header
from esker.protocol.messages import ApiMessage, QuotaAction, Response


class PrefixQuotaRequest(ApiMessage, gc=False):
    """Lists the prefix quotas, or sets or removes (RESET) that of `prefix`. A `max_keys` of 0 means
    no limit on the number of keys.
    """

    action: Annotated[int, QuotaAction] = 0
    prefix: bytes = b""
    max_bytes: int = 0
    max_keys: int = 0


class PrefixUsage(ApiMessage, gc=False):
    """A prefix's limits and live data. While `counting`, the usage is still too low."""

    prefix: bytes = b""
    max_bytes: int = 0
    max_keys: int = 0
    used_bytes: int = 0
    used_keys: int = 0
    counting: bool = False


class PrefixQuotaResponse(Response):
    """All prefix quotas, sorted by prefix."""

    revision: Header
    prefixes: list[PrefixUsage] = []
