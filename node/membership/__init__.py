"""Cluster membership at runtime. The replicated member list is in `node.apply.members`.

decision     who a member is: open, found, join, be replaced, wait or exit; `facts` are its inputs
kinship      whether two clusters come from the same data, and which of them continues
advice       what the member says when it waits or exits
survey       how a member hears from its peers before it runs Raft; `lookout` does that afterwards
repair       the leader's side of replacing a damaged member
publish      announces this member's name and client URLs
peers        which members to connect to, even when the local log is stale
reconfigure  add, remove, promote and update, with quorum safety checks
forward      calls other members on behalf of a client
"""
