"""HTTP/2 for gRPC: only the parts that gRPC needs, without sockets and without asyncio.

`hpack` decodes headers. `connection` turns received bytes into events, and answers into bytes.
"""
