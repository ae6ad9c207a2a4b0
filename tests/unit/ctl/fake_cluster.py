"""Answers eskerctl's requests from a function that sees them as the JSON API would.

Recorded responses are easiest to read and to get from a real server in that form: bytes are base64,
64-bit integers may be strings, enums are names, and fields with their default value are absent.
"""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from esker.client import KeyClient, rpcs
from esker.client.transport.codec import decode
from esker.node.codec.json_codec import JsonCodec
from esker.protocol import messages
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.fields import Field, FieldKind, fields_of

Respond = Callable[[str, Mapping[str, Any], str], Mapping[str, Any]]
"""Takes a path such as `kv/put`, the request and the endpoint. Returns the response, or raises."""


def respond_with(monkeypatch: pytest.MonkeyPatch, respond: Respond) -> None:
    async def call(
        client: KeyClient, rpc: rpcs.Rpc[Any, Any], request: Any = None, **_: bool
    ) -> Any:
        body = json.loads(JsonCodec(0, 0, int).encoder(rpc.request)(request or rpc.request()))
        response = await asyncio.to_thread(respond, rpc.path[1:], body, client.endpoints[0])
        parsed = protobuf_class(rpc.response)(**_fields(rpc.response, response))
        return decode(rpc.response, parsed.SerializeToString())

    monkeypatch.setattr(KeyClient, "call", call)


def _fields(message_type: type, body: Mapping[str, Any]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for field in fields_of(message_type):
        if field.kind is FieldKind.HEADER:
            if "header" in body:
                values["header"] = _fields(messages.ResponseHeader, body["header"])
        elif (value := body.get(field.name)) is not None:
            values[field.name] = (
                [_value(field, item) for item in value] if field.repeated else _value(field, value)
            )
    return values


def _value(field: Field, value: Any) -> Any:
    match field.kind:
        case FieldKind.MESSAGE | FieldKind.CHOICE:
            return _fields(field.of, value)
        case FieldKind.BYTES:
            return b64decode(value)
        case FieldKind.STRING:
            return value.encode()
        case FieldKind.JSON:
            return json.dumps(value).encode()
        case FieldKind.BOOL:
            return value
        case FieldKind.ENUM if isinstance(value, str):
            return field.of[value].value
    return int(value)
