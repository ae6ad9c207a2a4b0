"""Planted bugs in prefix quotas. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_QUOTAS = (
    bug(
        "quota-counted-twice",
        "a key that is written ahead of a quota's count is charged, and then counted as well",
        (
            "node.apply.prefix_quotas:PrefixQuotas._note",
            "quota.cursor is None or key < quota.cursor",
            "quota.cursor is None or key < quota.cursor or keys > 0",
        ),
    ),
    bug(
        "quota-kept-by-lease",
        "the keys of a revoked lease still count against their quota",
        (
            "node.apply.prefix_quotas:PrefixQuotas.release_steps",
            "self._record(changes)",
            "pass",
        ),
    ),
    bug(
        "quota-usage-not-stored",
        "writes update a quota's usage only in memory, so a restart or a snapshot loses it",
        ("node.apply.prefix_quotas:PrefixQuotas._record", "self._save(quota)", "pass"),
    ),
)

BUGS: dict[str, Bug] = {each.name: each._replace(needs="quota_clients") for each in _QUOTAS}
