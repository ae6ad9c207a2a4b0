"""What the checks of `eskerctl doctor` report."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum
from typing import NamedTuple

from esker.analyzer.advice import Severity
from esker.doctor.facts import Headroom, MemberFacts

Members = Sequence[MemberFacts]


class Check(Enum):
    """The checks, by the stable names that reports use."""

    SEPARATE_CLUSTERS = "separate-clusters"
    QUORUM_LOST = "quorum-lost"
    MEMBER_DOWN = "member-down"
    CONNECTION_LIMIT = "connection-limit"
    MEMBER_WAITING = "member-waiting"
    MEMBER_SEALED = "member-sealed"
    MEMBER_NOT_STARTED = "member-not-started"
    REPAIRING = "repairing"
    REPEATED_REPAIRS = "repeated-repairs"
    NO_LEADER = "no-leader"
    TWO_MEMBERS = "two-members"
    LAG = "lag"
    CORRUPTION = "corruption"
    MIXED_VERSIONS = "mixed-versions"
    FULL = "full"
    NEARLY_FULL = "nearly-full"
    FULL_SOON = "full-soon"
    QUOTAS_DIFFER = "quotas-differ"
    PREFIX_QUOTA = "prefix-quota"
    FRAGMENTED = "fragmented"
    HISTORY = "history"
    COMPACTION_OFF = "compaction-off"
    LARGE_QUOTA = "large-quota"
    SLOW_DISK = "slow-disk"
    NOT_COMPILED = "not-compiled"
    CERTIFICATE = "certificate"
    OPEN_PEER_PORT = "open-peer-port"


class Problem(NamedTuple):
    """A problem with its figures, what fixes it, and the endpoints of the affected members."""

    check: Check
    severity: Severity
    what: str
    solution: str
    members: Sequence[str] = ()


def endpoints_of(members: Iterable[MemberFacts | Headroom]) -> list[str]:
    return [member.endpoint for member in members]


def count_of(members: Members) -> str:
    return "A member is" if len(members) == 1 else f"{len(members)} members are"
