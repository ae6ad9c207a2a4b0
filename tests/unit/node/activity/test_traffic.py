"""Counting by client and by prefix, in bounded memory."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.node.traffic.counting import Cell, Traffic
from esker.node.traffic.heavy_hitters import HeavyHitters
from esker.node.traffic.keys import prefix_of, printable
from esker.node.traffic.report import Report, Row, combined


@dataclass(eq=False)
class Connection:
    peer: str
    closed: bool = False


@given(
    st.lists(
        st.tuples(st.integers(0, 2) | st.integers(0, 99), st.integers(0, 9), st.integers(0, 9)),
        min_size=40,
    )
)
def test_heavy_hitters_are_kept_and_nearly_exact(additions: list[tuple[int, int, int]]) -> None:
    keep = 3
    table: HeavyHitters[int] = HeavyHitters(2, keep)
    exact: list[Counter[int]] = [Counter(), Counter()]
    for name, *amounts in additions:
        table.add(name, amounts)
        assert len(table.counts) < 2 * 2 * keep
        for counter, amount in zip(exact, amounts, strict=True):
            counter[name] += amount
    for column, counter in enumerate(exact):
        for name, count in counter.items():
            counted = table.counts.get(name, [0, 0])[column]
            assert 0 <= count - counted <= counter.total() / keep


@pytest.mark.parametrize(
    "marked",
    [
        b"/registry/events/team-2041/^web.17f3",
        b"/registry/minions/^node-1",
        b"/registry/services/specs/shop/^web",
        b"/registry/cert-manager.io/certificates/shop/^web",
        b"/cluster-1/pods/shop/^web-0",
        b"/service/batman/members/^pg1",
        b"/vault/logical/^c0ffeeab-1d2e/secret",
        b"jobs/^17/state",
        b"app.cache.^81f3",
        b"/counter^17",
        b"\xff^\x01\x02",
        b"^",
    ],
)
def test_prefixes(marked: bytes) -> None:
    assert prefix_of(marked.replace(b"^", b"")) == marked.partition(b"^")[0]


@given(st.binary(max_size=20), st.integers(1, 300))
def test_any_key_has_a_short_printable_prefix(part: bytes, times: int) -> None:
    key = part * times
    assert key.startswith(prefix_of(key))
    assert len(prefix_of(key)) < 800
    assert printable(key).isprintable()


def test_the_noisy_ones_stand_out_among_thousands() -> None:
    traffic, steady, large = Traffic(), Connection("10.0.0.1:1"), Connection("10.0.0.2:1")
    for number in range(4000):
        traffic.cell(Connection(f"10.1.0.1:{number}"), "", b"/quiet/%d/" % number).calls += 1
        if number % 20 == 0:
            traffic.cell(steady, "app", b"/steady/").calls += 1
            traffic.cell(Connection(f"10.0.0.3:{number}", closed=True), "", b"/cron/").calls += 2
    traffic.cell(large, "", b"/large/").written += 1_000_000
    report = traffic.report(2)
    assert [(row.name, row.address, row.busiest, row.calls) for row in report.clients[:3]] == [
        ("", "10.0.0.2:1", "/large/", 0),
        ("", "10.0.0.3", "/cron/", 200),
        ("app", "10.0.0.1", "/steady/", 100),
    ]
    assert [row.name for row in report.prefixes[:3]] == ["/large/", "/cron/", "/steady/"]
    assert (report.total.calls, report.total.written) == (2300, 500_000)
    assert len(report.clients) < 100


def test_writers_are_estimated_from_a_sample() -> None:
    traffic = Traffic()
    for number in range(10_000):
        entries = [{"manager": "flood" if number % 10 else "kubelet"}]
        value = json.dumps({"kind": "Widget", "metadata": {"managedFields": entries}}).encode()
        traffic.sample(b"/registry/widgets/", value, Cell(calls=1, written=100))
    flood, kubelet = traffic.report(1).writers
    assert (flood.name, kubelet.name) == ("flood", "kubelet")
    assert flood.calls == pytest.approx(9000, rel=0.25)


def test_members_add_up_and_the_worst_lag_counts() -> None:
    def report(busiest: str, calls: int, lag: int) -> Report:
        row = Row("app", "10.0.0.1", busiest, load=calls, calls=calls, watchers=1, lag=lag)
        return Report(Row(calls=calls), [row], [], [])

    both = combined([report("/a/", 1, 70), report("/b/", 5, 2)], [])
    assert both.clients == [Row("app", "10.0.0.1", "/b/", load=6, calls=6, watchers=2, lag=70)]
    assert both.total.calls == 6
