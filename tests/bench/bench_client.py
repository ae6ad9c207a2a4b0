"""Measures `esker.client` beside aetcd: calls per second, client CPU per call, and import time.

    python -m tests.bench.bench_client [seconds]

Each measurement runs in a process of its own, against the same member. aetcd is not one of our
dependencies: install it in this environment, or set AETCD_PYTHON to an interpreter that has it.
That interpreter runs this file too, so the file imports only the standard library at the top.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from itertools import product
from typing import Any

VALUE = bytes(100)
CONCURRENCIES = (1, 50)
WARM_UP_SECONDS = 0.3
IMPORTS = 11


def connect(library: str, endpoint: str) -> Any:
    if library == "aetcd":
        import aetcd

        host, port = endpoint.split(":")
        return aetcd.Client(host, int(port))
    import esker

    return esker.connect(endpoint)


async def call_for(seconds: float, kv: Any, method: str, concurrency: int) -> int:
    """Call `get` or `put` in concurrent loops, each with its own key. Return the call count."""
    deadline = time.perf_counter() + seconds

    async def loop(key: bytes) -> int:
        calls = 0
        while time.perf_counter() < deadline:
            await (kv.get(key) if method == "get" else kv.put(key, VALUE))
            calls += 1
        return calls

    return sum(await asyncio.gather(*(loop(b"bench/%d" % n) for n in range(concurrency))))


async def measure(
    library: str, endpoint: str, method: str, concurrency: int, seconds: float
) -> tuple[float, float]:
    """Return calls per second, and CPU microseconds per call in all threads of this process."""
    async with connect(library, endpoint) as kv:
        for number in range(concurrency):
            await kv.put(b"bench/%d" % number, VALUE)
        await call_for(WARM_UP_SECONDS, kv, method, concurrency)
        started, cpu = time.perf_counter(), time.process_time()
        calls = await call_for(seconds, kv, method, concurrency)
        return calls / (time.perf_counter() - started), (time.process_time() - cpu) / calls * 1e6


def import_milliseconds(python: str, library: str) -> float:
    """Return the median time to import `library` in a new process, with its bytecode cached."""
    code = f"from time import perf_counter as now; t = now(); import {library}; print(now() - t)"
    caching = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    runs = [subprocess.check_output([python, "-c", code], env=caching) for _ in range(IMPORTS)]
    return statistics.median(map(float, runs)) * 1e3


def interpreters() -> dict[str, str]:
    """Return the interpreter for each library that is installed."""
    python = os.environ.get("AETCD_PYTHON", sys.executable)
    if subprocess.run([python, "-c", "import aetcd"], capture_output=True, check=False).returncode:
        print("aetcd is left out: set AETCD_PYTHON to an interpreter that has it")
        return {"esker.client": sys.executable}
    return {"esker.client": sys.executable, "aetcd": python}


def main(seconds: float = 5.0) -> None:
    from esker.testing import Cluster

    libraries = interpreters()
    for library, python in libraries.items():
        print(f"import {library:12}  {import_milliseconds(python, library):4.0f} ms")
    print(f"\n{'call':4}  {'at a time':9}  {'client':12}  {'calls/s':>7}  CPU per call")
    with Cluster() as cluster:
        for method, concurrency, library in product(("get", "put"), CONCURRENCIES, libraries):
            job = json.dumps([library, cluster[0].endpoint, method, concurrency, seconds])
            command = [libraries[library], "-m", "tests.bench.bench_client", "--measure", job]
            rate, cpu = json.loads(subprocess.check_output(command))
            print(f"{method:4}  {concurrency:9}  {library:12}  {rate:7,.0f}  {cpu:9.0f} µs")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--measure"]:
        print(json.dumps(asyncio.run(measure(*json.loads(sys.argv[2])))))
    else:
        main(*map(float, sys.argv[1:]))
