"""The errors of the core, which is the state machine of the protocol (`raft/core`)."""

from __future__ import annotations


class RaftError(Exception):
    """The base class of all errors of this package."""


class ProposalDropped(RaftError):
    """Raised when a proposal is refused. Nothing was appended.

    Possible reasons: no leader is known, the leader is handing over, too many bytes are
    uncommitted, this leader is no voter any more, or a configuration change cannot be decoded.
    """


class EntriesCompacted(RaftError):
    """Raised when an index is before the first entry that the log still has."""


class Unavailable(RaftError):
    """Raised when an index is after the last entry of the log."""


class SnapshotTemporarilyUnavailable(RaftError):
    """Raised when there is no snapshot yet. The caller can ask again later."""


class StepRejected(RaftError):
    """Raised for a message that no correct peer sends to this member. The message was ignored."""


class ConfChangeRejected(RaftError):
    """Raised when a configuration change cannot be decoded, or is not possible in the present
    configuration. Nothing was changed.
    """
