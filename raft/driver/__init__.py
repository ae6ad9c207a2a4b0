"""Drives the pure core with a clock, the WAL, the transport and a state machine."""
