"""RangeStream on a running member: `eskerctl get --stream`, and the memory of a long list."""

from __future__ import annotations

import time
from urllib.parse import urlsplit

import grpc
import pytest

from esker.protocol.messages import RangeRequest, RangeStreamResponse
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.node.attacks import memory
from tests.protobuf_messages import google


def test_get_with_stream_prints_what_get_prints(new_cluster: NewCluster) -> None:
    (member,) = new_cluster(1).start()
    for number in range(12):  # The first message has ten.
        member.client.put(b"k%02d" % number, b"v")
    for flags in ((), ("--limit=11", "-w", "json")):
        get = ("get", "k", "--prefix", *flags)
        assert ok(*get, "--stream", at=member.client_url) == ok(*get, at=member.client_url)


@pytest.mark.timeout(300)
def test_streaming_200_mb_adds_less_than_32_mib(new_cluster: NewCluster) -> None:
    """This measures anonymous memory. The mapped pages of the database do not count, because they
    are the kernel's page cache, which it can reclaim at any time.
    """
    keys, value = 800, bytes(250_000)
    (member,) = new_cluster(1).start()
    client = GrpcClient(member.client_url, 60)
    for number in range(keys):
        client.put(b"large/%04d" % number, value)
    client.close()
    member.stop()  # Otherwise the stream could reuse memory that the puts have freed.
    member.start()
    member.wait_healthy()
    before = peak = memory(member)
    received = 0
    with grpc.insecure_channel(urlsplit(member.client_url).netloc) as channel:
        parse = google(RangeStreamResponse).FromString
        method = channel.unary_stream("/etcdserverpb.KV/RangeStream", response_deserializer=parse)
        request = google(RangeRequest)(key=b"large/", range_end=b"large0")
        for message in method(request.SerializeToString(), timeout=120):
            if not received:
                time.sleep(2)  # Without backpressure, the member would read ahead now.
            received += sum(len(kv.value) for kv in message.range_response.kvs)
            peak = max(peak, memory(member))
    assert received == keys * len(value)
    assert peak - before < 32 << 20
