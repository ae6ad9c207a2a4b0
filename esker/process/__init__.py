"""Runs members as child processes.

embedded     `esker.serve`: the program's side
arguments    its flags, and the check that its ports are closed
attachment   its connection to the supervisor; `control` has their messages
preflight    checks its settings before it replaces a working member
owner        the user whose member it is, if the program runs as root
supervisor   the process between the programs that serve a directory, and their member
local        `esker local`: a cluster on this machine
restarts     starts a member again whenever it exits
launcher     starts one member, and hears how far it has come
"""
