"""Findings about the bytes of a file that are not rows of keys: leases, free pages and overhead."""

from __future__ import annotations

from collections.abc import Iterator

from esker.analyzer.findings import Cause, FileFacts, Finding
from esker.objects.units import human_duration

UNUSED_LEASES_MIN, UNUSED_SECONDS_MIN = 1_000, 3_600
"""Fewer leases without keys, or shorter ones, are clients' sessions and released locks."""


def page_findings(file: FileFacts, row_bytes: int) -> Iterator[Finding]:
    """Yield findings that cover the file except for `row_bytes`. The verdict says whether free
    pages and overhead call for a defragmentation.
    """
    overhead = max(0, file.used - row_bytes)
    if leases := _unused_leases(file, overhead):
        overhead -= leases.size
        yield leases
    if overhead:
        text = "Page headers, partly filled pages, and tables other than the keys."
        yield Finding(Cause.OVERHEAD, text, normal=True, size=overhead)
    if free := file.file - file.used:
        yield Finding(Cause.FREE, "Free pages, which new writes reuse.", normal=True, size=free)


def _unused_leases(file: FileFacts, overhead: int) -> Finding | None:
    ttls = sorted(ttl for lease, ttl in file.leases.items() if lease not in file.used_leases)
    if len(ttls) < UNUSED_LEASES_MIN:
        return None
    ttl = ttls[len(ttls) // 2]
    size = min(overhead, file.lease_table * len(ttls) // len(file.leases))
    if ttl < UNUSED_SECONDS_MIN and not file.matters(size):
        return None
    evidence = [f"Their usual TTL is {ttl:,} seconds."]
    if ttl % 1000 == 0:
        evidence.append(
            f"That is {human_duration(ttl)}, so the client may have meant"
            f" {human_duration(ttl // 1000)} and given it in milliseconds."
        )
    return Finding(
        Cause.UNUSED_LEASES,
        f"{len(ttls):,} leases have no keys.",
        "Have the client reuse its leases, and check their TTL. These go away as they expire.",
        evidence,
        size=size,
    )
