"""Support for the event loop and the process: scheduling, logging, failpoints."""
