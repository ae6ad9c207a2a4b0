"""The message-to-dict converters. Their output is tested with the codecs that use them."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

from esker.node.api.fields import Field
from esker.node.api.messages import PutRequest
from esker.node.codec.dicts import DictConverters


def test_another_thread_never_gets_an_unfinished_converter() -> None:
    """It would silently leave out fields, such as a put's lease or a comparison's key."""
    others: list[Future[dict[str, Any]]] = []

    def convert() -> dict[str, Any]:
        return converters.get(PutRequest)(PutRequest(b"key", b"value", 7))

    def scalar(field: Field) -> None:
        if field.name == "lease" and not others:
            others.append(pool.submit(convert))
            wait(others, timeout=0.1)

    converters = DictConverters(scalar)
    with ThreadPoolExecutor(1) as pool:
        assert convert() == others[0].result() == {"key": b"key", "value": b"value", "lease": 7}
