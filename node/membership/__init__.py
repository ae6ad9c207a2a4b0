"""Cluster membership at runtime. The replicated member list is in `node.apply.members`.

repair       the leader's side of replacing a damaged member
scaling      makes the members follow the cluster spec
publish      announces this member's name and client URLs
peers        which members to connect to, even when the local log is stale
reconfigure  add, remove, promote and update, with quorum safety checks
forward      calls other members on behalf of a client
"""
