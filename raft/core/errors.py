"""The core's errors."""

from __future__ import annotations


class RaftError(Exception):
    """The base class of this package's errors."""


class ProposalDropped(RaftError):
    """A proposal was rejected, and nothing was appended.

    Either no leader is known, a leadership transfer is in progress, too many bytes are uncommitted,
    the leader is no longer a voter, or a configuration change is malformed.
    """


class EntriesCompacted(RaftError):
    """The index precedes the first entry that is still in the log."""


class Unavailable(RaftError):
    """The index is past the end of the log."""


class Diverged(RaftError):
    """This member's log conflicts with entries that its cluster has committed. That is possible
    only if a quorum has forgotten entries or votes. The member must stop and keep its data.
    """


class StepRejected(RaftError):
    """The message was ignored, because no correct peer would send it to this member."""


class ConfChangeRejected(RaftError):
    """A configuration change is malformed or invalid in this configuration. Nothing changed."""


class EntriesLost(RaftError):
    """Entries that this member had acknowledged are gone from its log. It must stop."""
