"""Runs the real client and its recipes against simulated members. Start at `run.py`."""
