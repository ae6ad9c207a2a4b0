"""Serves the clients of a member: listeners, HTTP and gRPC connections, streams, and pages."""
