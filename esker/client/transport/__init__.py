"""Carries any RPC to some member. Each module builds on those below it:

channel, call       one call: picks a member, checks the history, sends, and retries
retry               which failures are retried, where, and for how long
pool, link          the connections and tokens, by endpoint, event loop and process
history             notices that the cluster was restored
multiplex           the streams that watches, and lease renewals, share
connection, stream  gRPC over HTTP/2, including pings and the server's limit on streams
statuses            turns gRPC and HTTP statuses into exceptions
codec, namespace    protobuf; the prefix of all keys
tls                 TLS contexts, and the wording of failed connections
"""
