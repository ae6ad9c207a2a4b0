"""HTTP/2 (RFC 9113), as far as gRPC needs it, for the server and the client. It does no I/O."""
