"""Shows where the compiled build's CPU time goes, by kind of work instead of by function.

    python -m tests.bench.lookups                a lone put
    python -m tests.bench.lookups --writers 100  puts under load

It profiles three members with `perf`. A sample belongs to the innermost frame of compiled code, of
the interpreter or of a library, and counts as a lookup if CPython was finding a name on its behalf.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path

import uvloop

from esker.node.runtime.build import build_name
from tests.bench.lean_grpc import Connection
from tests.bench.lone_write import PAUSE_SECONDS
from tests.bench.rig import Rig, run
from tests.cluster.certificates import Authority
from tests.cluster.harness import Member
from tests.cluster.secure import context_of, secure_cluster
from tests.protobuf_messages import field

_FRAME = re.compile(r"^\s+[0-9a-f]+ (.*) \((.*)\)$", re.MULTILINE)
_FINDS_A_NAME = re.compile(
    r"[GS]etAttr|getattro|GetMethod|_PyType_Lookup|find_name_in_mro|descr"
    r"|Dict_GetItem|dict_lookup|unicodekeys|(member|method|getset)_get|tuplegetter"
)
_LIBRARIES = {"kernel": "the kernel", "/loop.cpython": "uvloop", "/_core.cpython": "msgspec"}


def kind_of(stack: list[tuple[str, str]]) -> tuple[str, str]:
    """Return a sample's kind of work and its function. `stack` has (symbol, file), inner first."""
    for depth, (symbol, file) in enumerate(stack):
        if symbol.startswith("CPyDef") and "mypyc" in file:
            if any(_FINDS_A_NAME.search(inner) for inner, _ in stack[:depth]):
                return "lookups", symbol
            return "generic calls, boxing and allocation" if depth else "compiled code", symbol
        if "EvalFrame" in symbol or "TAIL_CALL" in symbol:
            return "interpreted code", symbol
        for part, library in _LIBRARIES.items():
            if part in file:
                return library, symbol
    return "other", ""


async def profile(
    members: list[Member], authority: Authority, options: argparse.Namespace, output: Path
) -> None:
    context = context_of(authority, "client")
    connections = [await Connection.open(member.port, context) for member in members]
    pids = ",".join(str(member.process.pid) for member in members)
    perf = "perf", "record", "-e", "cpu-clock", "-F", 2500, "--call-graph", "dwarf,4096", "-p", pids
    command = *perf, "-o", output, "--", "sleep", options.seconds
    recording = asyncio.create_task(asyncio.to_thread(run, *command))

    async def write(turn: int) -> None:
        while not recording.done():
            turn += 1
            await connections[turn % 3].call("KV/Put", field(1, b"key") + field(2, bytes(500)))
            await asyncio.sleep(PAUSE_SECONDS if options.writers == 1 else 0)

    await asyncio.gather(recording, *map(write, range(options.writers)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.lookups", description=__doc__)
    parser.add_argument("--writers", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=10)
    options = parser.parse_args()
    if "compiled" not in build_name():
        parser.error("this needs the compiled build; docs/benchmark.md says how to get it")
    with tempfile.TemporaryDirectory() as root, Rig(Path(root), "esker") as rig:
        authority, output = Authority(rig.directory / "tls"), rig.directory / "perf.data"
        cluster = rig.adopt(secure_cluster(rig.directory, authority)).start()
        uvloop.run(profile(cluster.members, authority, options, output))
        text = run("perf", "script", "-i", output, "--no-inline", "-F", "ip,sym,dso")
    samples = [kind_of(stack) for each in text.split("\n\n") if (stack := _FRAME.findall(each))]
    kinds = Counter(kind for kind, _ in samples)
    functions = Counter(function for kind, function in samples if kind == "lookups")
    for title, counts in (("By kind of work", kinds), ("Lookups by function", functions)):
        print(title)
        for name, count in counts.most_common(20):
            print(f"{count / len(samples):7.1%}  {name}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
