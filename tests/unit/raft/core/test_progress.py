"""What a leader does with a follower's rejection."""

from __future__ import annotations

from esker.raft.core.progress import Progress


def test_a_follower_that_has_lost_an_acknowledged_entry_is_not_probed_again_immediately() -> None:
    """It would reject the same append again, as fast as the network allows."""
    progress = Progress(next=8, max_inflight=1)
    progress.maybe_update(7)
    progress.become_probe()
    progress.paused = True
    assert not progress.maybe_decrease(rejected=7, hint=6)
    assert (progress.match, progress.next, progress.paused) == (7, 8, True)
