"""Serves reads and watches from the local store."""
