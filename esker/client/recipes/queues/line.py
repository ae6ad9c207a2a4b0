"""The line of idle consumers, so that a new job wakes one of them and not all.

The newest consumer is at the head, and watches the jobs. After a restart of all workers, nobody
then waits behind the keys of dead ones. Each of the others watches the key of the one ahead of it.
Those near the head also list the jobs now and then, in case the ones ahead are stuck.
"""

from __future__ import annotations

import asyncio
from math import inf

from esker.client import op
from esker.client.errors import Compacted, Error
from esker.client.keys import Claim, KeyClient, Watch
from esker.client.op import Operation
from esker.client.recipes.queues.backlog import HORIZON_SECONDS, Backlog
from esker.client.recipes.queues.layout import Layout, end_of, keys_of
from esker.client.runtime import seams
from esker.protocol.kv import EventType
from esker.protocol.messages import RangeResponse

_POLL_SECONDS = 1.0
"""Times the square of the number of consumers ahead, so a line of any length polls as little as
two of them would.
"""


class Line:
    """One consumer's place.

    - `is_joined`: its key may exist.
    - `look_at`: when to read the line and the jobs again, on the monotonic clock.
    - `_listening`: waits until the watch has an event.
    """

    def __init__(self, kv: KeyClient, layout: Layout, claim: Claim) -> None:
        self.is_joined = self.is_head = False
        self.look_at = -inf
        self._kv, self._layout, self._claim = kv, layout, claim
        self._key = b"%b%016x" % (layout.idle, claim.revision)
        self._watch: Watch | None = None
        self._listening: asyncio.Task[Error | None] | None = None

    def joining(self) -> list[Operation]:
        """Return operations whose last response is for `settle`."""
        ahead = keys_of(self._key + b"\0", end_of(self._layout.idle), limit=1)
        if self.is_joined:
            return [ahead]
        self.is_joined = True
        return [op.put(self._key, b"", lease=self._claim.lease), ahead]

    async def settle(self, revision: int, ahead: object) -> None:
        assert isinstance(ahead, RangeResponse)
        await self.unsettle()
        layout, self.is_head = self._layout, not ahead.kvs
        keys = (layout.idle, end_of(layout.ready)) if self.is_head else (ahead.kvs[0].key, None)
        self._watch = self._kv.watch(*keys, start_revision=revision + 1)
        pause = HORIZON_SECONDS if self.is_head else _POLL_SECONDS * ahead.count**2
        self.look_at = seams.clock.monotonic() + pause

    async def unsettle(self) -> None:
        watch, listening = self._watch, self._listening
        self._watch, self._listening, self.is_head, self.look_at = None, None, False, -inf
        if listening is not None:
            listening.cancel()
        if watch is not None:
            await watch.aclose()

    async def leave(self) -> None:
        await self.unsettle()
        self.is_joined = False
        await self._kv.txn(then=[op.delete(self._key)], idempotent=True)

    def listen(self, wake: asyncio.Event) -> None:
        """Set `wake` once there is something for `follow`."""
        if self._watch is not None and self._listening is None:
            self._listening = asyncio.create_task(_until_event(self._watch, wake))

    async def follow(self, backlog: Backlog) -> None:
        """Pass on what the watch has brought."""
        if self._watch is None or self._listening is None or not self._listening.done():
            return
        listening, self._listening = self._listening, None
        if error := listening.result():
            await self.unsettle()
            if isinstance(error, Compacted):
                return
            raise error
        events, idle = list(iter(self._watch.poll, None)), self._layout.idle
        backlog.follow(events)
        joined = (each.kv.key for each in events if each.type is EventType.PUT)
        if not self.is_head or any(key.startswith(idle) and key > self._key for key in joined):
            await self.unsettle()


async def _until_event(watch: Watch, wake: asyncio.Event) -> Error | None:
    """An error is returned, because nobody may be left to take it."""
    try:
        await watch.wait()
    except Error as error:
        return error
    finally:
        wake.set()
    return None
