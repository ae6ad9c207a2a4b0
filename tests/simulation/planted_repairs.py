"""Planted bugs in self-repair. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_REPAIRS = (
    bug(
        "wiped-keeps-id",
        "a wiped founder starts again under its old ID",
        ("node.membership.join:_meet_founders", "raise _data_lost(config, found, member)", "pass"),
        seed=1_000_000_001,
        within=200,
    ),
    bug(
        "wiped-joins-again",
        "a wiped member with --initial-cluster-state=existing joins again under its old ID",
        ("node.membership.join:_join", "if found.has_started(member):", "if False:"),
        seed=1_000_000_027,
        within=200,
    ),
    bug(
        "founded-by-quorum",
        "a quorum of members without data founds a cluster",
        (
            "node.membership.join:_meet_founders",
            "while missing:",
            "while len(missing) > (len(config.initial_cluster) - 1) // 2:",
        ),
        seed=1_000_000_215,
        within=400,
    ),
    bug(
        "short-log-votes",
        "a member starts although its database is ahead of its log",
        (
            "node.storage.bootstrap:check_log_covers",
            "if offset >= len(terms) or terms[offset] != term:",
            "if False:",
        ),
        seed=1_000_000_001,
        within=200,
    ),
    bug(
        "new-id-repeated",
        "every attempt at a repair offers the same ID",
        (
            "node.member.lifecycle:_new_identity",
            "seams.jitter((1 << 64) - 1) + 1",
            "int.from_bytes(config.name.encode())",
        ),
        seed=1_000_000_006,
        within=100,
    ),
    bug(
        "never-promoted",
        "a replacement forgets that the member was a voter, if it was still being repaired",
        (
            "node.apply.members:Members.apply",
            "before.was_voter or self.is_voter(old)",
            "self.is_voter(old)",
        ),
        seed=1_000_000_000,
        within=200,
    ),
    bug(
        "replaced-by-voter",
        "the new ID is a voter at once, so one entry changes two voters",
        ("node.membership.reconfigure:MemberChanges.replace", "isLearner=True", "isLearner=False"),
        seed=1_000_000_000,
        within=20,
    ),
    bug(
        "moved-before-commit",
        "the files are moved aside before the replacement is committed",
        (
            "node.member.lifecycle:_open",
            "identity = await _new_identity(",
            "marker.move_data_aside()\n    identity = await _new_identity(",
        ),
        seed=1_000_000_000,
        within=20,
    ),
    bug(
        "evidence-overwritten",
        "a second repair overwrites the files that the first one moved aside",
        (
            "node.storage.damage:Marker.move_data_aside",
            "for s in suffixes if",
            "for s in suffixes if s or",
        ),
        seed=1_000_000_001,
        within=200,
    ),
    bug(
        "marker-retired-early",
        "the marker is retired while the damaged files are still in place",
        (
            "node.member.lifecycle:_new_identity",
            "discovery = _discovery(config, seams)",
            "discovery = _discovery(config, seams)\n    marker.remove()",
        ),
        ("node.member.lifecycle:_open", "marker.retire(suffix)", "pass"),
        seed=1_000_000_000,
        within=200,
    ),
    bug(
        "older-id-gives-up",
        "a member whose directory is a copy from before its last repair exits as removed",
        ("node.member.lifecycle:run_member", "if member.was_removed:", "if False:"),
        seed=1_000_000_000,
        within=400,
    ),
)

BUGS: dict[str, Bug] = {each.name: each._replace(needs="repairs") for each in _REPAIRS}
