"""Fuzzes the protobuf reader against the protobuf library. Run it like `tests.fuzz.http2`."""

from __future__ import annotations

import sys

import atheris

with atheris.instrument_imports(include=["esker.node.codec.protobuf_reader"]):
    import esker.node.codec.protobuf_reader  # noqa: F401

from tests.property.protobuf_twins import check_read_as_by_the_library
from tests.protobuf_messages import REQUESTS


def run(data: bytes) -> None:
    """The first byte selects the type of request."""
    if data:
        check_read_as_by_the_library(REQUESTS[data[0] % len(REQUESTS)], data[1:])


if __name__ == "__main__":
    atheris.Setup([sys.argv[0], "-max_len=200", *sys.argv[1:]], run)
    atheris.Fuzz()
