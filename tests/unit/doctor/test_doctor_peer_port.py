"""How urgent an open peer port is. `tests/cluster/node/net/test_tls.py` probes real ones."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from esker.analyzer.advice import Severity
from esker.doctor import peer_port
from esker.protocol.messages import Member


@pytest.mark.parametrize(
    ("host", "severity"),
    [
        ("127.0.0.2", Severity.ADVICE),
        ("localhost", Severity.ADVICE),
        ("10.0.0.1", Severity.WARNING),
        ("n1.example", Severity.WARNING),
    ],
)
def test_only_a_port_that_other_machines_can_reach_is_urgent(
    host: str, severity: Severity, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_port, "_admits_anyone", Mock(return_value=True))
    members = [Member(1, peerURLs=[f"http://{each}:2380"]) for each in ("127.0.0.1", host)]
    (problem,) = peer_port.open_peer_ports(Mock(), members)
    assert problem.severity is severity
