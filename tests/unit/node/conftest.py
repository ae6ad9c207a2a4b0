"""Fixtures for the tests of the node."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from tests.unit.node.lone_member import LoneMember


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Switch the garbage collector off, so that objects in reference cycles stay. Meanwhile
    `gc.get_objects` returns only objects that the test has made.
    """
    gc.collect()
    gc.freeze()
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
async def member() -> LoneMember:
    return LoneMember()
