"""Joining, reconfiguring, and keeping track of the other members."""
