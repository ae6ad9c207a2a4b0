"""Records when each revision was current, so that users can name a revision by its time.

Once a second, the member does a linearizable read of the revision and notes the time. A member that
is down, partitioned or catching up cannot complete that read, so it leaves a gap, never a wrong
time. Nothing here touches the log or the database.

Only the first and the last sample of each revision are kept. The last one is written when the
revision changes, so an idle member writes nothing. The file is not synced: a power failure may cost
the newest samples, which is just another gap.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import struct
import time
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from esker.node.api.timeline import DAY, Sample, thin
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result
from esker.protocol import errors

log = logging.getLogger("esker.times")

SAMPLE_SECONDS = 1.0
"""The sampling interval, the longest that a sample's read may take, and the largest backward step
of the clock that is tolerated.
"""
SAMPLES_MAX = 10_000
"""More samples than this (200 kB) are thinned, which leaves at most 7,800."""

_FIRST_SAMPLE_SECONDS = 0.05
_SAMPLE = struct.Struct(">dq")
_RECORD = struct.Struct(">16sI")


class SampleFile:
    """A file of samples. Each has a CRC that also covers the cluster ID. All methods block."""

    def __init__(self, path: str, cluster_id: int) -> None:
        self.path = path
        self._seed = zlib.crc32(cluster_id.to_bytes(8))

    def read(self) -> list[Sample]:
        """Return the intact samples of this cluster. Raises OSError."""
        try:
            with open(self.path, "rb") as file:
                data = file.read()
        except FileNotFoundError:
            return []
        records = _RECORD.iter_unpack(data[: len(data) - len(data) % _RECORD.size])
        return [_SAMPLE.unpack(raw) for raw, crc in records if zlib.crc32(raw, self._seed) == crc]

    def write(self, samples: Sequence[Sample], *, append: bool) -> None:
        """Append to the file, or replace it atomically. Raises OSError."""
        packed = (_SAMPLE.pack(*sample) for sample in samples)
        data = b"".join(_RECORD.pack(raw, zlib.crc32(raw, self._seed)) for raw in packed)
        path, mode = (self.path, "ab") if append else (f"{self.path}.tmp", "wb")
        with open(path, mode, opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(data)
        if not append:
            os.replace(path, self.path)


@dataclass(eq=False)
class RevisionTimes:
    """One member's samples.

    - `samples`: see `Timeline`.
    - `_saved`: how many of them are in the file, or None if the file must be rewritten.
    - `_repeated_until`: the clock has stepped back from this time. Until it gets there again, a
      sample could give a user who means the first time a revision with later writes.
    """

    file: SampleFile
    consensus: Consensus
    revision: Callable[[], int]
    clock: Callable[[], float] = time.time

    def __post_init__(self) -> None:
        self.samples: list[Sample] = []
        self._saved: int | None = None
        self._repeated_until = -math.inf
        self._failing = False
        self._loaded = False

    async def load(self) -> None:
        try:
            self.samples = await asyncio.to_thread(self.file.read)
        except OSError as error:
            log.warning("cannot read the times of revisions", extra={"error": str(error)})
        self._loaded = True

    async def run(self) -> None:
        await self.load()
        while True:
            # Writes before the first sample will never have a time, so take that one early.
            is_first = not self.samples and self.clock() > self._repeated_until
            await asyncio.sleep(_FIRST_SAMPLE_SECONDS if is_first else SAMPLE_SECONDS)
            await self.sample()
            await self.save()

    async def sample(self) -> None:
        """Add a sample, unless the current revision cannot be confirmed promptly."""
        if not self._loaded or not self.consensus.leader:
            return
        began = self.clock()
        with contextlib.suppress(errors.ApplyError, TimeoutError):  # A learner, or no quorum.
            async with asyncio.timeout(SAMPLE_SECONDS):
                await wait_for_result(self.consensus.linearizable)
            now = self.clock()
            if 0 <= now - began <= SAMPLE_SECONDS:
                self._add(now, self.revision())

    def _add(self, now: float, revision: int) -> None:
        samples = self.samples
        if samples and (now < samples[-1][0] - SAMPLE_SECONDS or revision < samples[-1][1]):
            log.warning("the clock or the revision went backwards; forgetting earlier times")
            if samples[-1][0] - now < DAY:  # Nobody goes by a clock that is further off.
                self._repeated_until = samples[-1][0]
            samples.clear()
            self._saved = None
        if now <= (samples[-1][0] if samples else self._repeated_until):
            return
        if len(samples) > max(1, self._saved or 0) and samples[-2][1] == revision:
            samples.pop()
        samples.append((now, revision))
        if len(samples) > SAMPLES_MAX:
            self.samples, self._saved = thin(samples, now), None

    async def save(self) -> None:
        """Write the new samples, except for one that only extends an idle period."""
        samples, start = self.samples, self._saved
        end = len(samples) - (len(samples) > 1 and samples[-2][1] == samples[-1][1])
        if end <= (start or 0):
            return
        self._saved = end
        try:
            await asyncio.to_thread(self.file.write, samples[start:end], append=start is not None)
        except OSError as error:
            if not self._failing:
                log.warning("cannot save the times of revisions", extra={"error": str(error)})
            self._saved, self._failing = None, True
        else:
            self._failing = False
