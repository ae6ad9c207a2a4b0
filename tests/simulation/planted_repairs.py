"""Planted bugs in self-repair. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_REPAIRS = (
    bug(
        "wiped-keeps-id",
        "a wiped member starts again under its old ID",
        ("node.membership.decision:_without_files", "if cluster.has_started(seat):", "if False:"),
    ),
    bug(
        "founded-by-quorum",
        "a quorum of members without data founds a cluster",
        (
            "node.membership.decision:_missing_founders",
            "return missing",
            "return missing if len(missing) > len(flags.peers) // 2 else {}",
        ),
    ),
    bug(
        "short-log-votes",
        "a member starts although its database is ahead of its log",
        (
            "node.files.bootstrap:check_log_covers",
            "if offset >= len(terms) or terms[offset] != term:",
            "if False:",
        ),
    ),
    bug(
        "new-id-repeated",
        "every attempt at a repair offers the same ID",
        (
            "node.member.lifecycle:_Lifecycle.__init__",
            "seams.jitter((1 << 64) - 1) + 1",
            "int.from_bytes(config.name.encode())",
        ),
    ),
    bug(
        "never-promoted",
        "a replacement forgets that the member was a voter, if it was still being repaired",
        (
            "node.apply.members:Members.apply",
            "before.was_voter or self.is_voter(old)",
            "self.is_voter(old)",
        ),
    ),
    bug(
        "replaced-by-voter",
        "the new ID is a voter immediately, so one entry changes two voters",
        ("node.membership.repair:Repairs.replace", "isLearner=True", "isLearner=False"),
    ),
    bug(
        "moved-before-commit",
        "the files are moved aside before the replacement is committed",
        (
            "node.member.lifecycle:_Lifecycle._wait",
            "files, has_offered = self._files, False",
            'files, has_offered = self._files, False\n    files.set_aside("", has_quorum=False)',
        ),
    ),
    bug(
        "evidence-deleted",
        "a repair deletes the damaged files, although there is room for them",
        ("node.storage.damage:DamagedFiles.make_room", "if any(", "if True or any("),
    ),
    bug(
        "older-id-gives-up",
        "a member whose directory is a copy from before its last repair exits as removed",
        ("node.member.lifecycle:run_member", "if member.was_removed:", "if False:"),
    ),
)

_OPERATOR = (
    bug(
        "serves-before-its-copy",
        "rule 1: a member without its state opens the client port",
        ("node.member.run:RunningMember._serve_clients", "await self._wait_for_state()", "pass"),
    ),
    bug(
        "serves-without-users",
        "rule 1: a member from before authentication opens the client port",
        (
            "node.membership.lookout:Lookout.lacks_users",
            "return not own.has_auth and",
            "return False and",
        ),
    ),
    bug(
        "leader-trusts-follower",
        "rule 1: the leader does not check the caller of a forwarded change",
        (
            "node.membership.reconfigure:MemberChanges._lead",
            "self._access.require_root(self._access.current(request.caller))",
            "pass",
        ),
    ),
    bug(
        "founds-without-listening",
        "rule 2: a member that lists only itself founds a cluster immediately",
        ("node.membership.decision:_has_listened", "not flags.listens or", "True or"),
    ),
    bug(
        "twin-keeps-running",
        "rule 2: an empty cluster does not stop when it meets the real one",
        (
            "node.membership.decision:_with_intact_files",
            "if _gives_way(flags, directory, other) and not is_superseded:",
            "if False:",
        ),
    ),
    bug(
        "founds-beside-a-peer",
        "rule 2: any response from the listed peers is enough to found a cluster",
        (
            "node.membership.decision:_without_seat",
            "if _has_listed_peer(flags, cluster):",
            "if False:",
        ),
        (
            "node.membership.decision:_missing_founders",
            "0 if state is None else state.founds",
            "0 if state is None else flags.cluster_id",
        ),
    ),
    bug(
        "founds-beside-a-restore",
        "rule 2: empty members found a cluster instead of joining a restored one",
        (
            "node.membership.decision:_without_files",
            "(flags.cluster_id, flags.founder_id) == (cluster.state.cluster, seat.ID)",
            "flags.founder_id == seat.ID",
        ),
    ),
    bug(
        "adopted-by-a-stranger",
        "rule 3: any cluster that lists a member's address is its own",
        ("node.membership.decision:_find_home", " and _is_own(flags, files, cluster, seat)", ""),
    ),
    bug(
        "copy-runs-as-its-peer",
        "rule 3: a member runs on a copy of a peer's directory",
        (
            "node.membership.decision:_with_intact_files",
            "if copy := _as_copy(flags, directory, heard, own):",
            "if copy := None:",
        ),
    ),
    bug(
        "seat-taken-on-one-word",
        "rule 3: one lagging peer is enough to take a seat that looks unused",
        ("node.membership.decision:_take_unused_seat", "if missing and ", "if False and "),
    ),
    bug(
        "votes-below-the-floor",
        "rule 3: a member that was wiped early votes for a log that lacks its acknowledgments",
        ("raft.core.election:on_vote_request", " and is_above_floor", ""),
    ),
    bug(
        "damage-is-permanent",
        "rule 4: a fault that has passed still counts as damage",
        (
            "node.member.data_directory:DataDirectory.examine",
            "found = await self._find()",
            "found = await self._find()\n    if found.condition is Condition.DAMAGED:\n"
            "        self.mark_forgetful(found.finding)",
        ),
    ),
    bug(
        "never-founds-again",
        "rule 4: a member that has heard of its old cluster waits for it forever",
        (
            "node.membership.survey:announcement",
            "is Condition.EMPTY:",
            "is Condition.EMPTY and heard.former is None:",
        ),
    ),
    bug(
        "keeps-the-space",
        "rule 5: the damaged files keep the space that the copy needs",
        ("node.storage.damage:DamagedFiles.make_room", "if any(", "if False and any("),
    ),
    bug(
        "repair-without-name",
        "rule 5: a member under repair is listed without its name",
        ("node.apply.members:_as_listed", "if member.name:", "if True:"),
    ),
    bug(
        "promotion-needs-a-pause",
        "rule 5: a voter counts for a promotion only after five seconds",
        (
            "node.membership.reconfigure:MemberChanges._lead_promote",
            "self._voters(seconds=0.0)",
            "self._voters()",
        ),
    ),
)
"""Each reverts the fix for one of the operator's moves in `moves.py`."""

BUGS: dict[str, Bug] = {
    **{each.name: each._replace(needs="repairs") for each in _REPAIRS},
    **{each.name: each._replace(needs="operator") for each in _OPERATOR},
}
