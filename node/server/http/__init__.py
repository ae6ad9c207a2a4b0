"""HTTP/1.1 on aiohttp: the JSON API, WebSockets, health checks, metrics and the web console.

Importing aiohttp takes a few hundred milliseconds, so `Site` imports `app` in a thread once the
member is listening. The rest of the member may import only `connection`, which does not need it.
"""
