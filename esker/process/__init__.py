"""Runs members as child processes.

embedded     `esker.serve`: the program's side
arguments    its flags, and the check that its ports are closed
attachment   its connection to the supervisor; `control` has their messages
supervisor   the process between the programs that serve a directory, and their member
local        `esker local`: a cluster on this machine
restarts     starts a member again whenever it exits
launcher     starts one member, and hears how far it has come
"""
