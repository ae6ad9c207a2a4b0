"""Findings about the bytes of a file that are not rows of keys: leases, free pages and overhead."""

from __future__ import annotations

from collections.abc import Iterator

from esker.analyzer.findings import NO_ACTION, Cause, FileFacts, Finding
from esker.analyzer.groups import SHARE_MIN
from esker.node.runtime.durations import human_duration
from esker.node.runtime.sizes import human_bytes

UNUSED_LEASES_MIN = 100
WASTED_BYTES_MIN = 1 << 20
FREE_SHARE_MIN = 0.3
"""Up to this fraction, free pages are the working space between two compactions."""
OVERHEAD_SHARE_MIN = 0.7
"""Values just over a page in size cause 50% overhead even in a new file."""


def page_findings(file: FileFacts, row_bytes: int) -> Iterator[Finding]:
    """Yield findings that cover the file except for `row_bytes`."""
    overhead = max(0, file.used - row_bytes)
    unused = sorted(ttl for lease, ttl in file.leases.items() if lease not in file.used_leases)
    lease_bytes = min(overhead, file.lease_table * len(unused) // max(1, len(file.leases)))
    if len(unused) >= UNUSED_LEASES_MIN and lease_bytes >= SHARE_MIN * file.used:
        overhead -= lease_bytes
        yield _unused_leases(unused)._replace(size=lease_bytes)
    if overhead:
        text = "Page headers, partly filled pages, and tables other than the keys."
        is_sparse = overhead - file.other_tables >= max(
            WASTED_BYTES_MIN, OVERHEAD_SHARE_MIN * file.used
        )
        remedy = "Repack the pages with `eskerctl defrag`." if is_sparse else NO_ACTION
        yield Finding(Cause.OVERHEAD, text, remedy, normal=not is_sparse, size=overhead)
    if free := file.file - file.used:
        yield _free_pages(file, free)


def _unused_leases(ttls: list[int]) -> Finding:
    ttl = ttls[len(ttls) // 2]
    evidence = [f"Their usual TTL is {ttl:,} seconds, and each is stored until it expires."]
    remedy = "Have the client reuse or revoke its leases"
    if ttl >= 1000 and ttl % 100 == 0:
        evidence.append(
            f"That is {human_duration(ttl)}, so the client may have meant"
            f" {human_duration(ttl // 1000)} and given it in milliseconds."
        )
        remedy = "Have the client give TTLs in seconds, and reuse or revoke its leases"
    remedy += (
        ". To free the space sooner, `eskerctl lease revoke` each lease in `eskerctl lease list`"
        " for which `eskerctl lease timetolive --keys` shows no keys."
    )
    return Finding(Cause.UNUSED_LEASES, f"{len(ttls):,} leases have no keys.", remedy, evidence)


def _free_pages(file: FileFacts, free: int) -> Finding:
    is_blocking = file.is_etcd and file.is_full
    is_normal = free < FREE_SHARE_MIN * file.file or (free < WASTED_BYTES_MIN and not is_blocking)
    if is_normal:
        text = "Free pages, which new writes reuse."
        return Finding(Cause.FREE, text, NO_ACTION, normal=True, size=free)
    counts = "count against etcd's quota" if file.is_etcd else "do not count against esker's quota"
    return Finding(
        Cause.FREE,
        f"{human_bytes(free)} of the file is free pages, left by compactions.",
        "Shrink the file with `eskerctl defrag`, one member at a time.",
        [f"New writes reuse them, but the file never shrinks by itself. They {counts}."],
        size=free,
    )
