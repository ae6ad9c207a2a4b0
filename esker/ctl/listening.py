"""The ports of the commands that keep running."""

from __future__ import annotations

from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server

from esker.ctl.options import BAD_ARGUMENTS, fail


def host_and_port(address: str) -> tuple[str, int]:
    parts = urlsplit(f"//{address.removeprefix('http://')}")
    if not parts.port:
        raise ValueError("expected HOST:PORT")
    return parts.hostname or "0.0.0.0", parts.port


def serve_metrics(address: str, collector: object) -> None:
    registry = CollectorRegistry()
    registry.register(collector)  # type: ignore[arg-type]
    ProcessCollector(registry=registry)
    try:
        host, port = host_and_port(address)
        start_http_server(port, host, registry)
    except (OSError, ValueError) as error:
        fail(f"cannot serve metrics on {address}: {error}", BAD_ARGUMENTS)
