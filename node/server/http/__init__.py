"""Plain HTTP: the JSON API, health checks, metrics and the web console.

    HTTP/1.1 ──► connection ──► aiohttp ──► over_http1 ──┐
                                                         ├──► Request ──► api, pages ──► Response
    HTTP/2   ──► node.server.grpc ────────► over_http2 ──┘

Importing aiohttp takes a few hundred milliseconds, so `site.import_http1` imports `over_http1` in a
thread. No other module may import that or `websocket`.
"""
