"""Examines a running cluster, esker's or etcd's, and makes a full one writable again.

survey     samples the members, and returns a diagnosis
checks     the problems that samples can show, with their solutions
peer_port  probes whether the peer ports bypass authentication
facts      what a sample holds
activity   who causes the load, for `top`
recovery   the steps of `space recover`
locate     finds a working URL for a member
"""
