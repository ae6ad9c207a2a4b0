"""Builds a member from its parts, runs it, and shuts it down."""
