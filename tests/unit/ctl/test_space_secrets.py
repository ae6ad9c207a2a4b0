"""A secret in a value of any shape appears in nothing that `space` or the console prints."""

from __future__ import annotations

import base64
import io
import json
import string
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import Any

import cbor2
import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

from esker.ctl.cli import run
from esker.objects.cbor import CBOR_MAGIC
from esker.objects.describe import describe
from tests.examples import examples
from tests.unit.analyzer.story import Story
from tests.unit.objects.kubernetes_values import field, protobuf

KEY = "/registry/things/shop/web"
Shape = Callable[[Any], Any]

SECRETS = st.one_of(
    *(
        st.text(alphabet, min_size=4, max_size=30).map(f"{start}{{}}".format)
        for start, alphabet in (
            ("qzx", string.ascii_lowercase),
            ("Qz7", string.ascii_letters + string.digits + "+/_-."),
            ("90817", string.digits),
        )
    ),
    st.integers(10**11, 10**15),
)
NAMES = st.sampled_from(
    [
        *("a", "name", "type", "id", "key", "value", "data", "spec", "status", "reason", "message"),
        *("labels", "annotations", "headers", "env", "args", "conditions", "state", "host", "url"),
    ]
)
TEXTS = st.sampled_from(
    ["{}", "Bearer {}", "root:{}@tcp(db:3306)/x", "User: ann\nPass: {}\n", '{{"k": "{}"}}']
)


def in_text(template: str) -> Shape:
    return lambda secret: secret if template == "{}" else template.format(secret)


def in_field(inner: Shape, name: str) -> Shape:
    return lambda secret: {name: inner(secret), "port": 80}


def in_list(inner: Shape) -> Shape:
    return lambda secret: [inner(secret)]


def as_name(secret: Any) -> Any:
    return {f"root:{secret}@tcp(db:3306)/x": 1}


SHAPES = st.recursive(
    TEXTS.map(in_text) | st.just(as_name),
    lambda inner: st.builds(in_field, inner, NAMES) | inner.map(in_list),
    max_leaves=4,
)


def as_object(kind: str, data: Any) -> dict[str, Any]:
    metadata = {"name": "web", "namespace": "shop", "labels": {"a": data}, "annotations": data}
    body = data if isinstance(data, dict) else {"spec": data}
    return body | {"apiVersion": "a.example/v1", "kind": kind, "metadata": metadata}


ENCODINGS: dict[str, Callable[[Any], bytes]] = {
    "json": lambda data: json.dumps(data).encode(),
    "yaml": lambda data: yaml.dump(data).encode(),
    "binary": lambda data: b"\x08\xff" + json.dumps(data).encode(),
    "object": lambda data: json.dumps(as_object("Thing", data)).encode(),
    "event": lambda data: json.dumps(as_object("Event", data)).encode(),
    "cbor": lambda data: CBOR_MAGIC + cbor2.dumps(as_object("Thing", data)),
    "protobuf": lambda data: protobuf(
        b"oauth.openshift.io/v1", b"OAuthClient", field(2, json.dumps(data).encode())
    ),
}


def printed(*arguments: str) -> str:
    with redirect_stdout(io.TextIOWrapper(buffer := io.BytesIO(), write_through=True)):
        assert run(["space", *arguments]) == 0
        return buffer.getvalue().decode()


@settings(max_examples=examples(60))
@given(SECRETS, SHAPES, st.sampled_from(sorted(ENCODINGS)))
@example("qzxhunter", in_field(in_text("{}"), "reason"), "event")
@example("qzxhunter", in_list(in_field(in_text("{}"), "name")), "object")
@example(10**11, as_name, "cbor")
def test_a_secret_is_in_no_output(
    tmp_path_factory: pytest.TempPathFactory, secret: str | int, shape: Shape, encoding: str
) -> None:
    """The key alternates between two secrets, which makes them the evidence."""
    values = [ENCODINGS[encoding](shape(each)) for each in (secret, secret + secret)]  # type: ignore[operator]
    story = Story()
    for number in range(30):
        # `secret` comes last: only the latest value shows field names, even with --show-secrets.
        story.put(KEY, values[(number + 1) % 2])
        story.put(f"{KEY}-{number}", values[0])
    source = "--from", story.file(tmp_path_factory.mktemp("secrets") / "db")
    outputs = [
        *(printed(*source, "--quota=1kB", "-w", form) for form in ("simple", "json", "fields")),
        *(printed("explain", KEY, *source, "-w", form) for form in ("simple", "json")),
        repr([describe(values, False), describe(values[:1], False)]),
    ]
    for form in (str(secret), base64.b64encode(str(secret).encode()).decode()):
        assert [output for output in outputs if form in output] == []
    if encoding != "binary":
        assert str(secret) in printed("explain", KEY, *source, "--show-secrets", "-w", "json")
