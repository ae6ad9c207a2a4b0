"""Files that earlier builds wrote, which every later build must open. Never change or drop one.

Each archive is named after its commit. The data directories lack the WAL's preallocated space.

    data/          the data directory of a lone member
    snapshot.db    from `eskerctl snapshot save`
    backup/        from `eskerctl backup run`, with change files after its snapshot
    cluster/       only in e7bb3e32: the data directories of n1, n2 and n3, at PEER_PORTS

550c9a85 has keys, a deleted key, a lease, and a user `ann` with the role `reader`. It is compacted
at revision 3.

e7bb3e32 has the same data in all four places, except that no snapshot holds the cluster's quota.
Authentication is enabled, and the passwords are `secret-of-root` and `secret-of-ann`. A compaction
at revision 16 had begun when the snapshots were taken, and was still unfinished when the members
were killed.

e7bb3e32-states has a folder for each state that a data directory can be in. In it are the
directories n1 to n3, at PEER_PORTS and with the token `test`, and the members' IDs in `ids.json`.
A directory such as `n3-before` is that member's from before the last recovery, when `color` was
still `red`. The data is STATE_VALUES.

    founder            a lone member, killed while only its WAL had the origin and the keys
    founders           three members, killed likewise
    restored-alone     from `eskerctl snapshot restore`, and never started
    restored-three     the same, with three members
    restored-and-run   those three after they have run
    forced             n1 has run with --force-new-cluster; with n2-before and n3-before
    forced-early       n1 was forced, and killed while only its WAL had the new origin
    recovered          by a cluster spec's `survivor` and then its `restore`; with n3-before
    restore-pending    killed while n1 downloaded a spec's `restore`: RESTORES and `recovering/`
    lost-writes        n1 has DIVERGED, and the key `lost`, which n2 and n3 have lost
    gave-way           a lone n1 has DIVERGED, because a larger cluster had its seat
    damaged            n3 is an older copy, and has DAMAGED
    repaired           n3 has been repaired, and has `*.damaged-1`
    learner            n3 has joined as a learner, and was killed before it received a copy
    removed            n3 was removed while it ran
    adopted            three members that were etcd's, with `member.etcd`
    adopting           a lone member, killed just after it committed an adoption: `adopting/`
    restoring          `eskerctl snapshot restore` was killed: `restoring/`

7ac66e31 is 0.3.0. It has the same users and passwords as e7bb3e32, a quota that only `data/` holds,
and the keys of the recipes. Their client was killed, its clock was in November 2023, and its claims
have a TTL of a day:

    calls       a counter at 7, and the receipt of that client under `.esker/`
    held        a lock, with a holder and a waiter
    partner     a semaphore for two, with one holder
    election    led by `web-1`
    cron        its schedule `nightly` has committed one tick, with a job for the queue `exports`
    mail        a queue with a quota. Each job's payload is its ID: `claimed` has a worker,
                `delayed` waits for a retry, `retried` has failed twice, and `fresh` is new. `dead`
                is a dead letter, whose payload is `poison`

7ac66e31-states has some of the states above. There, `recovered` is from `esker recover`, and has no
`n3-before`.

40906767 is 0.4.0, although it reports 0.3.0. It has the users, the counter, the locks, the election
and the schedule of 7ac66e31, with the same clock and TTLs, and a quota in all places. Besides:

    backup.key     opens `backup/` and `encrypted.db`, which is a second snapshot
    audit.log      the member's
    embedded/      from `esker.serve`: `color`, a job, and the keys `short` and `long`, whose TTLs
                   are 30 seconds and 63 years
    django/        the `data/` of a member with the tasks of `tests/django/project`, and their IDs
                   by state in `ids.json`. The worker of `running` was killed, `retrying` has failed
                   once, and `deferred` is due in 2200. The schedule `yearly` has had no tick

    session     a key with a TTL
    web/1       a presence
    cron        also has the cron schedule `weekly`, which has had no tick
    mail        `urgent`, `fresh` and `unnamed` are ready, and `delayed` is due in 2200. `retried`
                has failed twice and is due, `failed` waits until 2052, and `dead` is a dead letter
    batch       one run, in which `done` has succeeded, `stopped` has failed, and `running` has
                neither. The job `follower` has the ID of `running`, and waits for it
    video       `crashed` has lost a worker, and runs again
    quiet       has only an idle worker

40906767-states has most of the states above. `recovered` is as in 7ac66e31, and the n3 of `damaged`
has a flipped bit in its database.

The expected values are those that the builds reported themselves.
"""

from __future__ import annotations

import tarfile
from pathlib import Path

COMMIT = "409067674bb50389480147f4a7efb32d6c60832c"
"""The baseline: the last release, whose members must work beside this build's."""
PROTOCOL_VERSION = 5
"""The baseline's."""

PEER_PORTS = (22391, 22392, 22393)

OF_550C9A85 = {
    "values": {
        b"big": b"b" * 9000,
        b"color": b"c3",
        b"empty": b"",
        b"k" * 200: b"long",
        b"leased": b"v",
    },
    "lease": 0x10655A825B9C447C,
    "hash": 2942994471,
}

OF_E7BB3E32 = {
    # key, value, create revision, mod revision, version, lease
    "keys": [
        (b"big", b"b" * 9000, 13, 13, 1, 0),
        (b"color", b"green", 3, 19, 10, 0),
        (b"empty", b"", 14, 14, 1, 0),
        (b"jobs/1", b"j", 15, 15, 1, 0),
        (b"jobs/2", b"j", 21, 21, 1, 0),
        (b"leased", b"v", 2, 2, 1, 7),
        (b"leased/later", b"v", 20, 20, 1, 8),
    ],
    # revision: the values from `color` to `deleted`
    "history": {16: [b"c7", b"x"], 17: [b"red", b"x"], 18: [b"red"], 19: [b"green"]},
    # hash, compacted revision, revision
    "hash": (1725420667, 16, 21),
    # ID: granted TTL, key
    "leases": {7: (100_000, b"leased"), 8: (200_000, b"leased/later")},
    # In the form of the JSON API: read `color`, and read and write the prefix `jobs/`.
    "reader": [
        {"key": "Y29sb3I="},
        {"permType": "READWRITE", "key": "am9icy8=", "range_end": "am9iczA="},
    ],
    "quota": 64 << 20,
    "prefix quota": {
        "prefix": "am9icy8=",
        "max_bytes": "1000000",
        "max_keys": "2",
        "used_bytes": "14",
        "used_keys": "2",
    },
    "member IDs": [4096883051771722118, 12007743783098012228, 14877693199546081291],
}

OF_7AC66E31 = {
    "keys": 24,
    # hash, compacted revision, revision
    "hash": (1384145958, 3, 29),
    "quota": 64 << 20,
}

OF_40906767 = {
    "keys": 42,
    # hash, compacted revision, revision
    "hash": (2709374981, 3, 57),
    "quota": 64 << 20,
}

STATE_VALUES = {b"color": b"green", b"empty": b"", b"shape": b"round"}


def unpack(name: str, directory: Path, only: str = "") -> None:
    """Unpack an archive, or `only` one of its top folders. Empty directories are kept."""
    with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz")) as archive:
        for entry in archive:
            if only and Path(entry.name).parts[0] != only:
                continue
            path = directory / entry.name
            if content := archive.extractfile(entry):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read())
            else:
                path.mkdir(parents=True, exist_ok=True)
