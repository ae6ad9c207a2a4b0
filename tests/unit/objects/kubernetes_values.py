"""Encodes values as the Kubernetes API server stores them."""

from __future__ import annotations

from tests.unit.analyzer.story import varint


def field(number: int, content: bytes | int) -> bytes:
    if isinstance(content, int):
        return varint(number << 3) + varint(content)
    return varint(number << 3 | 2) + varint(len(content)) + content


def protobuf(api_version: bytes, kind: bytes, body: bytes) -> bytes:
    return b"k8s\0" + field(1, field(1, api_version) + field(2, kind)) + field(2, body)
