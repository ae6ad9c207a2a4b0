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
        "claim-too-wide",
        "a claim deletes a job that was put between its jobs after they were listed",
        ("client.recipes.queues.runs:Run.claiming", "[none_newer, *exist]", "exist"),
    ),
    bug(
        "job-early",
        "delayed jobs become ready together with an earlier one",
        ("client.recipes.queues.backlog:Backlog._move_due", "time_ns() + 1", "time_ns() + 10**9"),
    ),
    bug(
        "shutdown-charged",
        "closing a client costs its jobs an attempt",
        ("client.recipes.queues.backlog:Backlog.requeue_all_of", "is_crash=False", "is_crash=True"),
    ),
    bug(
        "suspect-in-company",
        "a job whose worker has died does not wait for the running ones",
        ("client.recipes.queues.solitude:Solitude.start", "and self._running", "and False"),
    ),
    bug(
        "successor-refused",
        "a claim does not mark its IDs as running, so a put under one of them is refused",
        ("client.recipes.queues.runs:Run.claiming", "job.id, RUNNING", "job.id, WAITING"),
    ),
    bug(
        "worker-asleep",
        "an idle worker ignores a new job",
        ("client.recipes.queues.backlog:Backlog.follow", "if is_put:\n", "if False:\n"),
    ),
)

BUGS: dict[str, Bug] = {each.name: each._replace(needs="recipes") for each in (*_RECIPES, *_QUEUE)}
