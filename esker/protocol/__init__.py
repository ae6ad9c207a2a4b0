"""What a member and a client agree on. This package imports nothing else of esker.

rpcs                 every RPC, with its request and response
messages, kv         etcd's messages; `console_messages` and `quota_messages` are esker's own
errors, status       what a request can fail with, and the gRPC status of each error
codec/, fields       protobuf, derived from the messages' annotations
wire                 protobuf's wire format, where the library does not fit
http2/, tls_trust    HTTP/2 framing; which certificates are trusted
secret               mutual TLS from a shared secret
unix_sockets         sockets at any path, such as that of an embedded member
"""
