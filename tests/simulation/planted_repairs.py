"""Planted bugs in self-repair. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_REPAIRS = (
    bug(
        "wiped-keeps-id",
        "a wiped member starts again under its old ID",
        ("node.identity.decide:_unusable", "if is_used or (", "if False and ("),
    ),
    bug(
        "founded-by-quorum",
        "a quorum of members without data founds a cluster",
        (
            "node.identity.decide:_unborn",
            "if missing := missing | _unlisted_peers(flags, own, heard):",
            "if len(missing) > len(peers) // 2:",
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
            "node.identity.start:Start._offer",
            "new_id=self._draw()",
            "new_id=int.from_bytes(self._config.name.encode())",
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
            "node.identity.start:Start._wait",
            "advice = self._advise(files, decision)",
            "if files.condition is Condition.DAMAGED:\n"
            '        self._directory.set_aside("", has_quorum=False)\n'
            "    advice = self._advise(files, decision)",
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
            "node.identity.survey:Lookout.lacks_users",
            "return not own.has_auth and",
            "return False and",
        ),
    ),
    bug(
        "leader-trusts-follower",
        "rule 1: the leader does not check the caller of a forwarded change",
        (
            "node.membership.reconfigure:MemberChanges._lead",
            "self.access.require_root(self.access.current(request.caller))",
            "pass",
        ),
    ),
    bug(
        "founds-without-listening",
        "rule 2: a member that lists only itself founds a cluster immediately",
        ("node.identity.decide:_has_listened", "not listens or", "True or"),
    ),
    bug(
        "twin-keeps-running",
        "rule 2: an empty cluster does not stop when it meets the real one",
        ("node.identity.decide:_intact", "and _yields_to(flags, own, cluster)", "and False"),
    ),
    bug(
        "founds-beside-a-peer",
        "rule 2: any response from the listed peers is enough to found a cluster",
        ("node.identity.decide:_unborn", "if _is_listed(flags, cluster) or ", "if "),
        (
            "node.identity.decide:_agrees",
            "if not isinstance(peer, Waiting) or",
            "if isinstance(peer, Running):\n        return True\n"
            "    if not isinstance(peer, Waiting) or",
        ),
    ),
    bug(
        "founds-beside-a-restore",
        "rule 2: empty members found a cluster instead of joining a restored one",
        (
            "node.identity.birth:join",
            "(home.cluster, [decision.seat.ID]) == (flags.cluster_id, ids)",
            "[decision.seat.ID] == ids",
        ),
    ),
    bug(
        "adopted-by-a-stranger",
        "rule 3: any cluster that lists a member's address is its own",
        ("node.identity.decide:decide", " if _is_own(flags, own, each)", ""),
    ),
    bug(
        "copy-runs-as-its-peer",
        "rule 3: a member runs on a copy of a peer's directory",
        ("node.identity.decide:_is_brought_here", "return member is not None", "return False"),
        ("node.identity.decide:_intact", "if twin and ", "if False and "),
    ),
    bug(
        "seat-taken-on-one-word",
        "rule 3: one lagging peer is enough to take a seat that looks unused",
        ("node.identity.decide:_take_unused_seat", "if missing and ", "if False and "),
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
            "node.identity.directory:DataDirectory.examine",
            "found = await self._read()",
            "found = await self._read()\n        if found.condition is Condition.DAMAGED:\n"
            "            self.damaged.write_marker(found.finding)",
        ),
    ),
    bug(
        "never-founds-again",
        "rule 4: a member that has heard of its old cluster waits for it forever",
        (
            "node.identity.decide:_unlisted_peers",
            "unlisted = heard.met",
            'if heard.met:\n        return {"": heard.met}\n    unlisted = heard.met',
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
