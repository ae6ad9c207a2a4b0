"""Lease timing, which only the leader tracks. The leases themselves are in `node.apply.lessor`.

expiry   the leader's clock: renews leases, checkpoints them, and revokes expired ones
renewal  serves keep-alive and time-to-live requests on any member, by calling the leader
"""
