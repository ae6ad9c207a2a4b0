"""Support code for the event loop and the process.

scheduler, callbacks   share the event loop, and bridge callbacks to coroutines
logs, log_rotation     log formats and log files
process, interpreter   resource limits, and GC and GIL tuning
feature                a part's background task, sweep and metrics
children               child processes for CPU-bound work
failpoint              crash and delay injection for tests
systemd                readiness notification
"""
