"""Builds a member from its parts, runs it, and shuts it down. In reading order:

lifecycle    starts it, with `node.identity`, and runs it
build        opens the disk and the network, and creates the replica and the Raft driver
parts        creates the objects that serve requests
methods      creates the services, and binds each RPC to its handler
client_port  creates the server in front of them
run          starts and stops everything, with `shutdown` and `step_down`
metrics      what /metrics reports
history      the last day's rates, latencies and sizes, for the console
seams        the disk, network and randomness, which the simulation replaces

`recover_command` is `esker recover`, which runs beside a member.
"""
