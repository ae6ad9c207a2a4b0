"""The client port: listeners, HTTP and gRPC connections, and the RPCs on them."""
