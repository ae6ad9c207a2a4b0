"""A client for esker and etcd. docs/client.md is its guide.

    async with esker.connect("10.0.0.1:2379,10.0.0.2:2379") as kv:
        await kv.put("color", "red")

Each module builds on those below it:

    blocking, twins, background    the same client for code without asyncio
    client, op                     the methods that most programs need
    queues, backlog                job queues
    mirrors, updates, leading      local copies; read-modify-write; campaigning in the background
    locks, claims, ticks           locks, semaphores and elections; a holder's schedule
    receipts, batches              writes that are applied exactly once; sharing them between calls
    leases, watch, ranges          what else takes more than one call
    channel, retry, fence          any RPC, with failover, the one retry policy, and a lock's guard
    namespace                      a prefix for all keys
    pool, history                  connections and tokens, by endpoint; noticing a restore
    shared                         the streams that watches, and lease renewals, share
    connection, codec, tls         gRPC on the wire
    settings, errors
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import signature
from typing import Any, ParamSpec, TypeVar

from esker.client import op
from esker.client.blocking import (
    BlockingCall,
    BlockingClient,
    BlockingLease,
    BlockingLock,
    BlockingMirror,
    BlockingQueue,
    BlockingRange,
    BlockingTick,
    BlockingWatch,
)
from esker.client.channel import Call
from esker.client.client import Client
from esker.client.discovery import discover
from esker.client.errors import (
    AuthenticationFailed,
    AuthNotEnabled,
    Compacted,
    Corrupt,
    Error,
    FutureRevision,
    InvalidSettings,
    InvalidToken,
    JobLost,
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
    PrefixQuotaExceeded,
    QueueEmpty,
    Rejected,
    RequestTooLarge,
    Restored,
    RoleExists,
    RoleNotFound,
    RootRoleMissing,
    TooManyRequests,
    Unavailable,
    UnhealthyCluster,
    Unimplemented,
    Unreachable,
    UnsupportedForLearner,
    UserExists,
    UserNotFound,
)
from esker.client.leading import Candidate
from esker.client.leases import Lease
from esker.client.locks import Lock
from esker.client.mirrors import Mirror, Snapshot
from esker.client.op import TxnResult
from esker.client.queues import Job, Queue
from esker.client.ranges import Range
from esker.client.settings import Settings
from esker.client.ticks import Tick
from esker.client.watch import Watch
from esker.protocol import messages, rpcs
from esker.protocol.kv import Event, EventType, KeyValue

__all__ = [
    "AuthNotEnabled",
    "AuthenticationFailed",
    "BlockingCall",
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
    "JobLost",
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
    "PrefixQuotaExceeded",
    "Queue",
    "QueueEmpty",
    "Range",
    "Rejected",
    "RequestTooLarge",
    "Restored",
    "RoleExists",
    "RoleNotFound",
    "RootRoleMissing",
    "Settings",
    "Snapshot",
    "Tick",
    "TooManyRequests",
    "TxnResult",
    "Unavailable",
    "UnhealthyCluster",
    "Unimplemented",
    "Unreachable",
    "UnsupportedForLearner",
    "UserExists",
    "UserNotFound",
    "Watch",
    "connect",
    "connect_blocking",
    "discover",
    "messages",
    "op",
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
    return Client(Settings(*arguments, **options))


@_arguments_of(Settings)
def connect_blocking(*arguments: Any, **options: Any) -> BlockingClient:
    """Like `connect`, for code without asyncio. Use it in a `with` block, or `close` it."""
    return BlockingClient(connect(*arguments, **options))
