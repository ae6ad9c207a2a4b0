"""Downloads a snapshot from a member."""

from __future__ import annotations

import hashlib
from collections.abc import Generator
from contextlib import closing
from typing import IO

from esker.analyzer.truncation import DIGEST_BYTES, PAGE_BYTES
from esker.client import (
    BlockingClient,
    Error,
    Unavailable,
    Unreachable,
    UnsupportedForLearner,
    rpcs,
)
from esker.encryption import NO_KEYS, Keys
from esker.protocol.messages import StatusResponse
from esker.snapshots.files import synced, write_private
from esker.snapshots.reporter import SILENT, Reporter
from esker.tool_error import ToolError

PROBE_SECONDS = 3.0
"""How long a member has to answer a health check, if the client has no timeout."""


def choose_endpoint(client: BlockingClient, reporter: Reporter = SILENT) -> str:
    """Return the only endpoint, or one that is up to date and has no CORRUPT alarm. That is the
    first such follower if there is one, because every write waits for the leader's disk.

    A backup matters most when there is no such member, so in that case warn and return the one
    with the highest revision, preferably not a corrupt one. Raises Unreachable if none responds.
    """
    if len(client.endpoints) == 1:
        return client.endpoints[0]
    client = client.with_options(timeout=client.settings.timeout or PROBE_SECONDS)
    leader = ""
    ranks: dict[str, tuple[bool, int]] = {}
    reasons: dict[str, str] = {}
    for endpoint in client.endpoints:
        try:
            status = client.at(endpoint).call(rpcs.STATUS)
            is_intact = not is_corrupt(status)
            ranks[endpoint] = is_intact, status.revision
            if is_intact and status.leader:
                # A member that is cut off from the others would deliver old data without an error.
                client.at(endpoint).get("health")
                if status.leader != status.header.member_id:
                    return endpoint
                leader = leader or endpoint
        except Unreachable as error:
            reasons |= error.reasons
        except Error as error:
            if endpoint not in ranks and not isinstance(error, Unavailable | UnsupportedForLearner):
                raise  # Such as a wrong password, which every member would reject.
            reasons[endpoint] = error.message
    if leader:
        return leader
    if not ranks:
        raise Unreachable(reasons)
    best = max(ranks, key=ranks.__getitem__)
    reporter.note(
        f"Warning: no member is healthy. Using {best}, at revision {ranks[best][1]},"
        " which may lack recent writes."
    )
    return best


def is_corrupt(status: StatusResponse) -> bool:
    """Return whether a member has a CORRUPT alarm of its own."""
    # Depending on the build, etcd puts one or two spaces between the words.
    alarm = [f"memberID:{status.header.member_id}", "alarm:CORRUPT"]
    return alarm in map(str.split, status.errors)


def download(
    client: BlockingClient, path: str, reporter: Reporter = SILENT, keys: Keys = NO_KEYS
) -> None:
    """Download a snapshot to `path`, fsync it and verify its digest. With `keys`, it is encrypted
    as it arrives.

    The client's `timeout` limits the wait for the first byte. Raises ToolError, OSError and the
    client's errors.
    """
    with closing(_receive(client, reporter)) as chunks:
        write_private(path, chunks, keys)


def download_to(client: BlockingClient, file: IO[bytes]) -> None:
    """Like `download`, into an open file, whose end is only flushed."""
    with closing(_receive(client, SILENT)) as chunks:
        file.writelines(synced(chunks, file))
    file.flush()


def _receive(client: BlockingClient, reporter: Reporter) -> Generator[bytes, None, None]:
    digest, tail, size = hashlib.sha256(), b"", 0
    with (
        reporter.counting("snapshot", in_bytes=True) as progress,
        client.open(rpcs.SNAPSHOT) as chunks,
    ):
        for chunk in chunks:
            yield chunk.blob
            size += len(chunk.blob)
            tail += chunk.blob
            digest.update(memoryview(tail)[:-DIGEST_BYTES])
            tail = tail[-DIGEST_BYTES:]
            progress.advance(len(chunk.blob), remaining=chunk.remaining_bytes)
    if size % PAGE_BYTES != DIGEST_BYTES:
        raise ToolError(f"sha256 checksum not found [bytes: {size}]: the stream was truncated")
    if digest.digest() != tail:
        raise ToolError("the snapshot does not match its checksum: it was corrupted in transit")
