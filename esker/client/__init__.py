"""A client for esker and etcd. docs/client.md is its guide.

    async with esker.connect("10.0.0.1:2379,10.0.0.2:2379") as kv:
        await kv.put("color", "red")

Each layer imports only those below it, and each package's docstring lists its modules:

    blocking/              the same client for code without asyncio
    client                 `Client`: the methods of `keys/`, and one for each recipe
    recipes/               locks, leaders, ticks, updates, mirrors and queues
    keys/                  ranges, transactions, watches, leases, claims and fences
    transport/             any RPC, with connections, logins, failover and retries
    runtime/               forks, threads, the clock and randomness
    op, settings, errors

`discovery` finds endpoints in DNS, and `probes` reads a member's HTTP pages for the tools.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from inspect import signature
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from esker.client import op
from esker.client.blocking.keys import (
    BlockingCall,
    BlockingClaim,
    BlockingLease,
    BlockingRange,
    BlockingWatch,
)
from esker.client.discovery import discover
from esker.client.errors import (
    AuthenticationFailed,
    AuthNotEnabled,
    ChildFailed,
    Compacted,
    Corrupt,
    Error,
    FutureRevision,
    InvalidSettings,
    InvalidToken,
    JobLost,
    JobRemoved,
    LeaseLost,
    LeaseNotFound,
    LockBusy,
    LockLost,
    LoginRequired,
    MemberNotFound,
    NoLeader,
    NoSpace,
    OutcomeUnknown,
    PermissionDenied,
    PoolBroken,
    PrefixQuotaExceeded,
    QueueEmpty,
    QueueFull,
    Rejected,
    RequestTooLarge,
    Restored,
    RoleExists,
    RoleNotFound,
    RootRoleMissing,
    ScheduleAhead,
    TimeLimitExceeded,
    TooManyRequests,
    Unavailable,
    UnhealthyCluster,
    Unimplemented,
    Unreachable,
    UnsupportedForLearner,
    UserExists,
    UserNotFound,
)
from esker.client.keys import Claim, KeyClient, Lease, Range, Watch
from esker.client.op import TxnResult
from esker.client.settings import Settings
from esker.client.transport.call import Call
from esker.protocol import messages, rpcs
from esker.protocol.kv import Event, EventType, KeyValue

if TYPE_CHECKING:
    from esker.client.blocking.client import BlockingClient
    from esker.client.blocking.queues import BlockingQueue
    from esker.client.blocking.recipes import BlockingLock, BlockingMirror, BlockingTick
    from esker.client.client import Client
    from esker.client.recipes.leading import Candidate
    from esker.client.recipes.locks import Lock
    from esker.client.recipes.mirror_content import Snapshot, View
    from esker.client.recipes.mirrors import Mirror
    from esker.client.recipes.queues.attempts import Job
    from esker.client.recipes.queues.inspection import QueueStats
    from esker.client.recipes.queues.processes import Child, ProcessLimits, ProcessPool
    from esker.client.recipes.queues.queue import Queue
    from esker.client.recipes.queues.records import AttemptInfo, JobInfo
    from esker.client.recipes.schedules import Schedule, check_schedule, read_schedule
    from esker.client.recipes.ticks import Tick
else:

    def __getattr__(name: str) -> object:
        """Import the recipes on first use: most of eskerctl's commands need none."""
        for path in _WITH_RECIPES if name in __all__ else ():
            if hasattr(module := import_module(f"{__name__}.{path}"), name):
                return globals().setdefault(name, getattr(module, name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


_WITH_RECIPES = (
    *("client", "blocking.client", "blocking.recipes", "recipes.mirror_content"),
    *("recipes.schedules", "recipes.queues.processes", "recipes.queues.records"),
    *("recipes.queues.queue",),
)

__all__ = [
    "AttemptInfo",
    "AuthNotEnabled",
    "AuthenticationFailed",
    "BlockingCall",
    "BlockingClaim",
    "BlockingClient",
    "BlockingLease",
    "BlockingLock",
    "BlockingMirror",
    "BlockingQueue",
    "BlockingRange",
    "BlockingTick",
    "BlockingWatch",
    "Call",
    "Candidate",
    "Child",
    "ChildFailed",
    "Claim",
    "Client",
    "Compacted",
    "Corrupt",
    "Error",
    "Event",
    "EventType",
    "FutureRevision",
    "InvalidSettings",
    "InvalidToken",
    "Job",
    "JobInfo",
    "JobLost",
    "JobRemoved",
    "KeyClient",
    "KeyValue",
    "Lease",
    "LeaseLost",
    "LeaseNotFound",
    "Lock",
    "LockBusy",
    "LockLost",
    "LoginRequired",
    "MemberNotFound",
    "Mirror",
    "NoLeader",
    "NoSpace",
    "OutcomeUnknown",
    "PermissionDenied",
    "PoolBroken",
    "PrefixQuotaExceeded",
    "ProcessLimits",
    "ProcessPool",
    "Queue",
    "QueueEmpty",
    "QueueFull",
    "QueueStats",
    "Range",
    "Rejected",
    "RequestTooLarge",
    "Restored",
    "RoleExists",
    "RoleNotFound",
    "RootRoleMissing",
    "Schedule",
    "ScheduleAhead",
    "Settings",
    "Snapshot",
    "Tick",
    "TimeLimitExceeded",
    "TooManyRequests",
    "TxnResult",
    "Unavailable",
    "UnhealthyCluster",
    "Unimplemented",
    "Unreachable",
    "UnsupportedForLearner",
    "UserExists",
    "UserNotFound",
    "View",
    "Watch",
    "check_schedule",
    "connect",
    "connect_blocking",
    "discover",
    "messages",
    "op",
    "read_schedule",
    "rpcs",
]

P = ParamSpec("P")
Result = TypeVar("Result")


def _arguments_of(
    source: Callable[P, object],
) -> Callable[[Callable[..., Result]], Callable[P, Result]]:
    """Give a function the parameters of `source`, for type checkers and for `help`."""

    def decorate(function: Callable[..., Result]) -> Callable[P, Result]:
        returns = signature(function).return_annotation
        vars(function)["__signature__"] = signature(source).replace(return_annotation=returns)
        return function

    return decorate


@_arguments_of(Settings)
def connect(*arguments: Any, **options: Any) -> Client:
    """Return an asyncio client. The arguments are those of `Settings`.

    Use it in an `async with` block, or `close` it. Raises InvalidSettings.
    """
    from esker.client.client import Client

    return Client(Settings(*arguments, **options))


@_arguments_of(Settings)
def connect_blocking(*arguments: Any, **options: Any) -> BlockingClient:
    """Like `connect`, for code without asyncio. Use it in a `with` block, or `close` it."""
    from esker.client.blocking.client import BlockingClient

    return BlockingClient(connect(*arguments, **options))
