"""`check perf|datascale`: write many keys and report how the cluster copes."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, takewhile
from typing import NamedTuple

import click

from esker.client import BlockingClient, Error, Settings, rpcs
from esker.client.probes import read_page
from esker.ctl.load import Measured, Plan, put_all
from esker.ctl.options import BAD_FEATURE, BAD_INPUT, ERROR, fail, new_client
from esker.ctl.parsing import Group
from esker.ctl.progress import TERMINAL
from esker.protocol.messages import CompactionRequest, PutRequest

AUTO_COMPACT = click.option("--auto-compact", is_flag=True, help="compact afterwards")
AUTO_DEFRAG = click.option("--auto-defrag", is_flag=True, help="defragment afterwards")
LOAD = click.option("--load", default="s", help="s(mall), m(edium), l(arge) or xl")

KEY_BYTES, VALUE_BYTES = 256, 1024
PERF_SECONDS = 60
DRAIN_SECONDS = 10.0
"""How far the writers may fall behind schedule before the remaining puts are abandoned."""

SLOWEST_SECONDS, DEVIATION_SECONDS, RATE_FRACTION = 0.5, 0.1, 0.9
"""Pass thresholds: maximum latency, standard deviation, and fraction of the target rate."""


@click.group("check", cls=Group)
def check() -> None:
    """Check the cluster's performance under load."""


class Load(NamedTuple):
    amount: int
    """Writes per second (perf), or the total number of keys (datascale)."""
    clients: int


PERF = {"s": Load(150, 50), "m": Load(1000, 200), "l": Load(8000, 500), "xl": Load(15000, 1000)}
SCALE = {
    "s": Load(10_000, 50),
    "m": Load(100_000, 200),
    "l": Load(1_000_000, 500),
    "xl": Load(3_000_000, 1000),
}
_NAMES = {"small": "s", "medium": "m", "large": "l", "xlarge": "xl"}


def _load(name: str, loads: dict[str, Load]) -> Load:
    known = _NAMES.get(name.lower(), name.lower())
    if known not in loads:
        fail(f"unknown load option {name}", BAD_FEATURE)
    return loads[known]


def _require_empty_prefix(client: BlockingClient, prefix: bytes) -> None:
    """Fail if the prefix already has keys, since the cleanup deletes everything under it."""
    if client.count(prefix, prefix=True):
        name = prefix.decode("utf-8", "replace")
        message = f'prefix "{name}" has keys. Delete with eskerctl del --prefix {name} first'
        fail(message, BAD_INPUT)


def _puts(prefix: bytes) -> Iterator[PutRequest]:
    value = os.urandom(VALUE_BYTES)
    while True:
        yield PutRequest(prefix + os.urandom(KEY_BYTES), value)


@check.command("perf")
@LOAD
@click.option("--prefix", default="/etcdctl-check-perf/", help="prefix of the test keys")
@AUTO_COMPACT
@AUTO_DEFRAG
def perf(load: str, prefix: str, auto_compact: bool, auto_defrag: bool) -> None:
    """Write for one minute and check throughput and latency.

    Writes per second: small 150, medium 1000, large 8000, xl 15000.
    """
    workload = _load(load, PERF)
    key_prefix = os.fsencode(prefix)
    client = new_client()
    _require_empty_prefix(client, key_prefix)
    send_times = takewhile(lambda at: at < PERF_SECONDS, (n / workload.amount for n in count()))
    plan = Plan(_puts(key_prefix), send_times, workload.clients, PERF_SECONDS + DRAIN_SECONDS)
    measured = _run_load(client.settings, plan, workload.amount * PERF_SECONDS)
    _clean_up(client, key_prefix, auto_compact, auto_defrag)
    if not _report_results(measured, workload.amount):
        raise click.exceptions.Exit(ERROR)


def _run_load(settings: Settings, plan: Plan, total: int) -> Measured:
    with TERMINAL.counting("writes") as progress:
        progress.advance(0, remaining=total)
        return asyncio.run(put_all(settings, plan, lambda: progress.advance(1)))


def _report_results(measured: Measured, amount: int) -> bool:
    """Print PASS or FAIL for each threshold, and return whether all of them passed."""
    all_passed = not measured.errors
    if measured.client_bound:
        click.echo(
            "Warning: eskerctl ran out of CPU, so these results understate the cluster. "
            "Use a smaller --load, or etcdctl check perf.",
            err=True,
        )
    for error, occurrences in measured.errors.items():
        click.echo(f"FAIL: ERROR({error}) -> {occurrences}")
    checks = (
        (
            measured.rate >= amount * RATE_FRACTION,
            f"Throughput is {measured.rate:.0f} writes/s",
            f"Throughput too low: {measured.rate:.0f} writes/s",
        ),
        (
            measured.slowest <= SLOWEST_SECONDS,
            f"Slowest request took {measured.slowest:f}s",
            f"Slowest request took too long: {measured.slowest:f}s",
        ),
        (
            measured.deviation <= DEVIATION_SECONDS,
            f"Stddev is {measured.deviation:f}s",
            f"Stddev too high: {measured.deviation:f}s",
        ),
    )
    for passed, pass_text, fail_text in checks:
        click.echo(f"PASS: {pass_text}" if passed else f"FAIL: {fail_text}")
        all_passed = all_passed and passed
    click.echo("PASS" if all_passed else "FAIL")
    return all_passed


def _clean_up(client: BlockingClient, prefix: bytes, compact: bool, defrag: bool) -> None:
    untimed = client.with_options(timeout=None)
    revision = untimed.delete(prefix, prefix=True).revision
    if compact:
        click.echo(f"Compacting with revision {revision}")
        untimed.call(rpcs.COMPACT, CompactionRequest(revision, physical=True))
        click.echo(f"Compacted with revision {revision}")
    for endpoint in client.endpoints if defrag else ():
        click.echo(f'Defragmenting "{endpoint}"')
        untimed.at(endpoint).call(rpcs.DEFRAGMENT)
        click.echo(f'Defragmented "{endpoint}"')


_RESIDENT = re.compile(rb"^process_resident_memory_bytes (\S+)$", re.MULTILINE)


@check.command("datascale")
@LOAD
@click.option("--prefix", default="/etcdctl-check-datascale/", help="prefix of the test keys")
@AUTO_COMPACT
@AUTO_DEFRAG
def datascale(load: str, prefix: str, auto_compact: bool, auto_defrag: bool) -> None:
    """Write many keys and report the first endpoint's memory growth."""
    workload = _load(load, SCALE)
    key_prefix = os.fsencode(prefix)
    client = new_client()
    client = client.at(client.endpoints[0])
    _require_empty_prefix(client, key_prefix)
    before = _resident_bytes(client)
    click.echo(
        f"Start data scale check for work load [{workload.amount} key-value pairs, "
        f"{VALUE_BYTES} bytes per key-value, {workload.clients} concurrent clients]."
    )
    send_times = (0.0 for _ in range(workload.amount))
    plan = Plan(
        _puts(key_prefix), send_times, workload.clients, DRAIN_SECONDS + workload.amount / 50
    )
    measured = _run_load(client.settings, plan, workload.amount)
    growth_mb = (_resident_bytes(client) - before) / 1e6
    _clean_up(client, key_prefix, auto_compact, auto_defrag)
    for error, occurrences in measured.errors.items():
        click.echo(f"FAIL: ERROR({error}) -> {occurrences}")
    if measured.errors:
        raise click.exceptions.Exit(ERROR)
    click.echo(f"PASS: Approximate system memory used : {growth_mb:.2f} MB.")


def _resident_bytes(client: BlockingClient) -> float:
    found = None
    with suppress(Error):
        found = _RESIDENT.search(read_page(client.settings, client.endpoints[0], "/metrics"))
    if found is None:
        fail("could not read process_resident_memory_bytes from /metrics")
    return float(found[1])
