"""Planted bugs in the client and its recipes. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_RECIPES = (
    bug(
        "mirror-stale-count",
        "a mirror skips ahead although an event has arrived since it counted its keys",
        (
            "client.recipes.mirror_follower:Follower._compare",
            "if result and content.revision == revision:",
            "if result and content.revision <= result.revision:",
        ),
    ),
    bug(
        "ghost-claim",
        "a lease is reused although a claim on it may still arrive",
        ("client.keys.claims:_send", "session.is_reusable = False", "pass"),
    ),
    bug(
        "receipt-ignored",
        "a transaction whose response was lost is sent again",
        (
            "client.keys.receipts:_applied_at",
            "0 if pair.value == _VOID else pair.mod_revision",
            "0",
        ),
    ),
    bug(
        "fence-dropped",
        "a block's writes do not depend on its claim",
        (
            "client.keys.fence:call",
            "*(op.create_revision(key) == revision for key, revision in marks), ",
            "",
        ),
    ),
    bug(
        "watch-gap",
        "a watch resumes one revision too late",
        (
            "client.keys.watch:Watch._open",
            "start_revision=start,",
            "start_revision=start and start + 1,",
        ),
    ),
    bug(
        "semaphore-overfull",
        "a semaphore admits one holder too many",
        (
            "client.recipes.locks:_Place.claims_ahead",
            "return claims, limit",
            "return claims, limit + 1",
        ),
    ),
)

_QUEUE = (
    bug(
        "claim-shared",
        "a job is claimed although another consumer has claimed it since it was listed",
        ("client.recipes.queues.transactions:claiming", "none_newer, *exist", "none_newer"),
    ),
    bug(
        "job-early",
        "delayed jobs are claimed before they are due",
        ("client.recipes.queues.backlog:Backlog.available", "e.time <= now", "e.time <= now + 1e9"),
    ),
    bug(
        "shutdown-charged",
        "the jobs of a worker that has announced its shutdown are charged an attempt",
        ("client.recipes.queues.recovery:recover", "draining_key not in keys", "True"),
    ),
    bug(
        "suspect-in-company",
        "jobs whose worker has died run together again",
        (
            "client.recipes.queues.planner:Planner._available",
            "self._probation.until <= self._now",
            "True",
        ),
    ),
    bug(
        "successor-refused",
        "a claimed job still counts as waiting, so a put under its ID is refused",
        (
            "client.recipes.queues.transactions:claiming",
            "DeleteRangeRequest(layout.waiting + job_id)",
            "RangeRequest(run.key)",
        ),
    ),
    bug(
        "removal-ignored",
        "a job ends as usual although it has been removed",
        ("client.recipes.queues.transactions:ending", "range_end, known_at", "range_end, 1 << 60"),
    ),
    bug(
        "worker-asleep",
        "an idle worker ignores a new job",
        ("client.recipes.queues.backlog:Backlog.follow", "entries.add(entry)", "pass"),
    ),
)

BUGS: dict[str, Bug] = {each.name: each._replace(needs="recipes") for each in (*_RECIPES, *_QUEUE)}
