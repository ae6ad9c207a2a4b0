"""A 200 MB delete seen through a watch with `prev_kv`."""

from __future__ import annotations

import json
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from tests.cluster.harness import Member
from tests.cluster.json_client import prefix_end
from tests.cluster.node.attacks import memory
from tests.cluster.node.watching import create_prefix

pytestmark = pytest.mark.timeout(180)

KEYS = 200
VALUE = b"x" * 999_999
GROWTH_MAX = KEYS * len(VALUE) + (64 << 20)
"""Watchers with fragments share one copy of the previous values, encoded piece by piece."""


class Reader:
    """A watch that reads its responses one by one and discards them."""

    def __init__(self, member: Member, **fields: object) -> None:
        self._connection = HTTPConnection(urlsplit(member.client_url).netloc, timeout=60)
        request = json.dumps(create_prefix(b"large/", prev_kv=True, **fields))
        self._connection.request("POST", "/v3/watch", request)
        self._response = self._connection.getresponse()
        assert self.read_message()["created"]

    def read_message(self) -> dict:
        return json.loads(self._response.readline())["result"]

    def close(self) -> None:
        self._connection.close()


def test_a_large_delete_is_delivered_in_fragments_or_whole(new_cluster) -> None:
    (member,) = new_cluster(1).start()
    client = member.client
    for number in range(KEYS):
        client.put(b"large/%03d" % number, VALUE)
    before = memory(member)
    readers = [Reader(member, fragment=True) for _ in range(2)]
    revision = client.delete(b"large/", prefix_end(b"large/")) and client.revision()
    for reader in readers:
        values, more = 0, True
        while more:
            message = reader.read_message()
            values += sum("prev_kv" in event for event in message["events"])
            more = message.get("fragment", False)
            assert memory(member) - before < GROWTH_MAX
        assert values == KEYS
        reader.close()
    late = Reader(member, start_revision=revision)
    assert sum("prev_kv" in event for event in late.read_message()["events"]) == KEYS
    late.close()
