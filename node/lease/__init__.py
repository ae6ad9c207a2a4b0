"""Lease timing, which only the leader tracks: renewal and expiry."""
