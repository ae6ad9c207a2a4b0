"""The report's first line: whether anything needs doing, how urgently, and what the fix is.

The first rule that applies gives the verdict. Severities mean what they do in `eskerctl doctor`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from esker.analyzer import advice
from esker.analyzer.advice import FREE_BYTES, FULL_FRACTION, HISTORY_MAX, Severity
from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, FileFacts, Finding
from esker.objects.units import human_bytes
from esker.protocol.quota_sizes import DEFAULT_QUOTA_BYTES, NO_QUOTA_BYTES


class Fix(Enum):
    """What the verdict asks for. The values appear in machine-readable output."""

    NONE = "none"
    COMPACTION = "compaction"
    DEFRAGMENTATION = "defragmentation"
    CLIENT = "client"
    QUOTA = "quota"
    ALARM = "alarm"


class Verdict(NamedTuple):
    """`severity` is None if nothing needs doing.

    - `text`: one line. It names no key, so any client may see it.
    - `culprit`: the text of the finding that it refers to, if any.
    - `detail`: what to know before following the advice.
    """

    severity: Severity | None
    fix: Fix
    text: str
    culprit: str = ""
    detail: str = ""

    def as_json(self) -> dict[str, str]:
        severity = self.severity.name.lower() if self.severity else "none"
        return self._asdict() | {"severity": severity, "fix": self.fix.value}

    @classmethod
    def from_json(cls, fields: dict[str, str]) -> Verdict:
        severity = None if fields["severity"] == "none" else Severity[fields["severity"].upper()]
        fix = Fix(fields["fix"])
        return cls(severity, fix, fields["text"], fields["culprit"], fields["detail"])


class Situation:
    """What a verdict is based on.

    - `live`, `history`: the bytes of the rows that a compaction would keep, and would delete.
    - `old_revisions`: about how many it would delete.
    - `culprits`: the findings that are not normal, largest first.
    """

    def __init__(self, database: Database, findings: Sequence[Finding]) -> None:
        total = database.total
        self.file = database.file
        self.live = total.live_size
        self.history = total.old_size
        self.old_revisions = total.revisions - total.keys + total.deletes
        self.culprits = [each for each in findings if not each.normal]
        self.is_kubernetes = database.is_kubernetes

    def packed(self, row_bytes: int) -> int:
        """Estimate the size of a defragmented file with this much data. Values just over a page
        in size take two, so the overhead of a new file can be up to 100%.
        """
        rows = max(1, self.live + self.history)
        factor = min(2, (self.file.used - self.file.other_tables) / rows)
        return self.file.other_tables + round(row_bytes * factor)

    @property
    def limit(self) -> float:
        """The size below which the database is out of danger."""
        return FULL_FRACTION * self.file.quota

    @property
    def is_crowded(self) -> bool:
        """Whether the database is full, or etcd's file is near the quota."""
        return self.file.is_full or (self.file.is_etcd and self.file.file > self.limit)

    @property
    def crowded_severity(self) -> Severity:
        return Severity.CRITICAL if self.file.is_full else Severity.WARNING

    @property
    def history_share(self) -> str:
        return percent(self.history, self.live + self.history)


def verdict_on(database: Database, findings: Sequence[Finding]) -> Verdict:
    situation = Situation(database, findings)
    rules = (
        corrupt,
        stale_alarm,
        full_of_free_pages,
        full_of_history,
        full_of_live_data,
        never_compacted,
        rarely_compacted,
        client_at_fault,
        fragmented,
        healthy,
    )
    verdict = next(filter(None, (rule(situation) for rule in rules)))
    return verdict._replace(detail=f"{verdict.detail} {_caveat(situation, verdict)}".strip())


def _caveat(situation: Situation, verdict: Verdict) -> str:
    """A file does not say how its server compacts."""
    file = situation.file
    if not file.is_from_esker or file.settings.auto_compaction is not None:
        return ""
    if file.is_etcd and verdict.fix is Fix.COMPACTION:
        return (
            "This snapshot was written by esker, or by an etcd that was restored from it. For"
            " esker, take the advice of `eskerctl space` on the running cluster instead."
        )
    if not file.is_etcd and file.matters(situation.history):
        return "This assumes esker's default auto-compaction. A running member reports its own."
    return ""


def corrupt(situation: Situation) -> Verdict | None:
    if "CORRUPT" not in situation.file.alarms:
        return None
    text = "Urgent: the CORRUPT alarm says that the members' data differs. Run `eskerctl doctor`."
    return Verdict(Severity.CRITICAL, Fix.ALARM, text)


def stale_alarm(situation: Situation) -> Verdict | None:
    file = situation.file
    if not file.has_alarm or file.quota_usage > situation.limit:
        return None
    if not file.is_etcd and file.matters(situation.history):
        return None  # esker clears its alarm itself, so a large write is still waiting for room.
    return Verdict(
        Severity.CRITICAL,
        Fix.ALARM,
        f"Urgent: the NOSPACE alarm rejects writes, although this member is at {usage(file)}."
        " If `eskerctl doctor` shows that the others have room too, run `eskerctl alarm disarm`.",
    )


PACKED_FRACTION = 0.7
"""A defragmentation that leaves more of the quota in use than this would soon be needed again."""


def full_of_free_pages(situation: Situation) -> Verdict | None:
    file, needed = situation.file, situation.packed(situation.live + situation.history)
    if file.quota_usage <= situation.limit or needed > PACKED_FRACTION * file.quota:
        return None
    if not situation.is_crowded or (file.is_full and file.matters(situation.history)):
        return None
    then = " Then run `eskerctl alarm disarm`." if file.has_alarm and file.is_etcd else ""
    detail = f"To keep it small, {_keep_compacted(situation)}."
    return Verdict(
        situation.crowded_severity,
        Fix.DEFRAGMENTATION,
        f"{_urgency(file)} {percent(file.quota_usage - needed, file.quota_usage)} of that is free"
        f" pages: {advice.defragment(is_esker=not file.is_etcd)}.{then}",
        detail="" if file.is_compacted else detail,
    )


HISTORY_PER_LIVE_MIN = 0.1
"""With less history than this, a full database is full of live data."""


def full_of_history(situation: Situation) -> Verdict | None:
    file = situation.file
    if not situation.is_crowded or situation.packed(situation.live) > situation.limit:
        return None
    if situation.history < HISTORY_PER_LIVE_MIN * situation.live:
        return None
    text = f"{_urgency(file)} {situation.history_share} of the data is history"
    if not file.is_compacted:
        text += " that was never compacted"
    text += ": run `eskerctl space recover`"
    if not file.compacts_by_space:
        text += f", and then {_keep_compacted(situation)}"
    detail = "Recovery keeps all current values, but earlier changes can no longer be undone."
    return Verdict(situation.crowded_severity, Fix.COMPACTION, f"{text}.", detail=detail)


SPARE_SHARE_MIN = 0.05
"""A recovery that frees this fraction of the quota buys enough time to be worth mentioning."""


def full_of_live_data(situation: Situation) -> Verdict | None:
    file = situation.file
    if not situation.is_crowded:
        return None
    text = f"{_urgency(file)} Compaction will not free enough: "
    text += advice.raise_quota(is_esker=not file.is_etcd, quota=max(file.quota, file.used))
    if file.has_alarm and file.is_etcd:
        text += ", and run `eskerctl alarm disarm`"
    spare = file.quota_usage - situation.packed(situation.live)
    if spare > SPARE_SHARE_MIN * file.quota:
        detail = f"Meanwhile, `eskerctl space recover` would free about {human_bytes(spare)}."
    else:
        detail = (
            "If you delete data instead, do it through the application that owns it, and then run"
            " `eskerctl space recover`."
        )
    for each in situation.culprits:
        if not each.compaction_helps and each.cause is not Cause.LIVE:
            text += ". Then reduce the data at its source."
            return Verdict(situation.crowded_severity, Fix.CLIENT, text, each.text, detail)
    return Verdict(situation.crowded_severity, Fix.QUOTA, f"{text}.", detail=detail)


OLD_REVISIONS_MIN, OLD_BYTES_MIN, HISTORY_SHARE_MIN = 100, 100_000, 0.2
"""With less history, the database may just be new or idle."""


def never_compacted(situation: Situation) -> Verdict | None:
    file = situation.file
    piles = sum(each.size - each.freed for each in situation.culprits)
    is_little = situation.old_revisions < OLD_REVISIONS_MIN and situation.history < OLD_BYTES_MIN
    if file.is_compacted or is_little:
        return None
    if situation.history < max(piles, HISTORY_SHARE_MIN * (situation.live + situation.history)):
        return None
    severity = _history_severity(situation)
    return Verdict(
        severity,
        Fix.COMPACTION,
        f"Never compacted, and {situation.history_share} is history: {_keep_compacted(situation)}."
        f" {'Not urgent' if severity is Severity.ADVICE else 'Do it soon'}, at {usage(file)}.",
        detail=_also_clients(situation),
    )


STALE_FACTOR = 10
"""This many times the live data suggests that the last compaction was by hand, and long ago."""


def rarely_compacted(situation: Situation) -> Verdict | None:
    file = situation.file
    severity = _history_severity(situation)
    is_stale = situation.history > max(FREE_BYTES, STALE_FACTOR * situation.live)
    is_much = file.matters(situation.history) or severity is Severity.WARNING
    is_much = is_much or (is_stale and not file.settings.auto_compaction)
    if file.compacts_by_space or not is_much:
        return None
    return Verdict(
        severity,
        Fix.COMPACTION,
        f"{'Not urgent' if severity is Severity.ADVICE else 'Act soon'}, at {usage(file)}, but"
        f" {situation.history_share} is history: {_keep_compacted(situation)}.",
        detail=_also_clients(situation),
    )


def client_at_fault(situation: Situation) -> Verdict | None:
    if not situation.culprits:
        return None
    first, start = situation.culprits[0], f"Not urgent, at {usage(situation.file)}, but"
    if first.cause is Cause.LIVE:
        text = f"{start} much of the quota goes to live data."
        return Verdict(Severity.ADVICE, Fix.QUOTA, text, first.text)
    return Verdict(Severity.ADVICE, Fix.CLIENT, f"{start} a client needs attention.", first.text)


def fragmented(situation: Situation) -> Verdict | None:
    file = situation.file
    if not advice.is_fragmented(size=file.file, in_use=file.used):
        return None
    return Verdict(
        Severity.ADVICE,
        Fix.DEFRAGMENTATION,
        f"Not urgent, at {usage(file)}, but {human_bytes(file.file - file.used)} of the file is"
        f" free pages. To shrink it, {advice.defragment(is_esker=not file.is_etcd)}.",
    )


def healthy(situation: Situation) -> Verdict:
    file = situation.file
    text = f"Nothing needs doing: the database is at {usage(file)}"
    if file.matters(reclaimable := min(file.used, file.settings.reclaimable or 0)):
        text += f", and {human_bytes(reclaimable)} of that is history that makes way for writes"
    return Verdict(None, Fix.NONE, f"{text}.")


FORECAST_SECONDS_MAX = 30 * 24 * 3600
"""A later forecast does not change the verdict."""
_FORECAST_OPENINGS = {
    Severity.CRITICAL: "Urgent",
    Severity.WARNING: "Act soon",
    Severity.ADVICE: "Plan ahead",
}


def growing(current: Verdict, seconds: int, reached: str, *, is_history: bool) -> Verdict:
    """Put a forecast first, unless the verdict on the present state is more urgent.

    This rule needs an earlier state, so `growth.py` applies it after the others. `reached` says
    that the quota will be reached in `seconds`.
    """
    severity = advice.forecast_severity(seconds)
    if seconds >= FORECAST_SECONDS_MAX or current.severity is Severity.CRITICAL:
        return current
    if current.severity is Severity.WARNING and severity is Severity.ADVICE:
        return current
    start = f"{_FORECAST_OPENINGS[severity]}: at this rate, {reached}"
    if is_history:
        remedy = "most of the growth is history, so have it compacted (--auto-compaction-retention)"
        return Verdict(severity, Fix.COMPACTION, f"{start}; {remedy}.")
    remedy = "find out why the prefixes below grow, or raise the quota"
    return Verdict(severity, Fix.CLIENT, f"{start}; {remedy}.")


def usage(file: FileFacts) -> str:
    """Say how full the database is, to complete "It is at ..."."""
    used, quota = human_bytes(file.quota_usage), human_bytes(file.quota)
    share = percent(file.quota_usage, file.quota)
    if file.quota >= NO_QUOTA_BYTES:
        return f"{used}, with no known quota"
    if file.settings.quota:
        return f"{used}, {share} of the {quota} quota"
    if file.has_alarm:
        return used
    which = "the default" if file.quota == DEFAULT_QUOTA_BYTES else "an assumed"
    return f"{used}, {share} of {which} {quota} quota"


def _urgency(file: FileFacts) -> str:
    if file.has_alarm:
        return f"Urgent: the NOSPACE alarm rejects writes. The database is at {usage(file)}."
    return f"{'Urgent' if file.is_full else 'Act soon'}: the database is at {usage(file)}."


def _history_severity(situation: Situation) -> Severity:
    file = situation.file
    is_long = file.last_revision - file.compact_revision > HISTORY_MAX
    return Severity.WARNING if is_long else Severity.ADVICE


def _keep_compacted(situation: Situation) -> str:
    file = situation.file
    remedy = advice.keep_compacted(
        is_esker=not file.is_etcd,
        auto_compaction=file.settings.auto_compaction,
        was_compacted=bool(file.compact_revision),
    )
    if situation.is_kubernetes and not file.settings.auto_compaction:
        return f"if the API server has --etcd-compaction-interval=0, remove it; otherwise {remedy}"
    return remedy


def _also_clients(situation: Situation) -> str:
    return "Also see the advice about clients below." if situation.culprits else ""


def percent(part: float, whole: float) -> str:
    """Round a share, but never to 0 % or 100 %."""
    share = 100 * part / max(1, whole)
    if share < 1:
        return "under 1 %"
    return "99 %" if 99 < share < 100 else f"{share:.0f} %"
