"""Reads many keys of a queue that keeps changing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from esker.client.errors import Compacted
from esker.client.keys import KeyClient
from esker.client.recipes.queues.layout import end_of
from esker.protocol.kv import KeyValue


async def scan(
    kv: KeyClient, prefix: bytes, *, keys_only: bool = True
) -> AsyncIterator[Sequence[KeyValue]]:
    """Yield the pairs with a prefix, in pages. After a compaction, go on at the latest revision."""
    start = prefix
    while True:
        try:
            async for page in kv.range(start, end_of(prefix), keys_only=keys_only).pages():
                if page.kvs:
                    start = page.kvs[-1].key + b"\0"
                    yield page.kvs
        except Compacted:
            continue
        return
