"""Examines a running cluster, esker's or etcd's, and makes a full one writable again.

survey         samples the members, and returns a diagnosis
waiting        asks the members that serve no requests why not
checks         the problems that samples can show, with their solutions
availability   those of them that are about who serves
peer_port      probes whether the peer ports bypass authentication
problems       what the checks report
facts          what a sample holds
activity       who causes the load, for `top`
recovery       the steps of `space recover`
locate         finds a working URL for a member
"""
