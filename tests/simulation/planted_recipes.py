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
        ("client.keys.fence:call", "*(claim.held for claim in claims), ", ""),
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

BUGS: dict[str, Bug] = {each.name: each._replace(needs="recipes") for each in _RECIPES}
