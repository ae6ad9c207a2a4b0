"""Decoding, hiding and comparing, on objects that a real API server stored and on hostile bytes."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.analyzer.source import open_source
from esker.objects import schema
from esker.objects.cbor import CBOR_MAGIC
from esker.objects.changes import compare
from esker.objects.display import render
from esker.objects.values import decode
from esker.objects.writers import writer_of
from tests.etcd_snapshots import unpack
from tests.examples import examples
from tests.unit.objects.kubernetes_values import field, protobuf
from tests.unit.objects.make_schema import generate

WEB = b"/registry/deployments/shop/web"
Stored = dict[bytes, list[bytes]]


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Stored:
    values: Stored = defaultdict(list)
    path = unpack("kubernetes-controllers-3.6", tmp_path_factory.mktemp("objects"))
    with open_source(str(path)) as source:
        for changes in source.changes():
            for change in changes:
                values[change[1]] += filter(None, [change[2]])
    return values


def as_json(data: Any) -> bytes:
    return json.dumps(data).encode()


def test_every_stored_object_is_rendered_as_yaml_with_field_names(stored: Stored) -> None:
    for values in stored.values():
        text = render(values[-1])
        assert yaml.load(text, yaml.CSafeLoader)["kind"]
        assert "'#" not in text


def test_an_object_has_the_shape_of_its_json_form(stored: Stored) -> None:
    web = decode(stored[WEB][-1]).data
    assert web["metadata"]["creationTimestamp"] == "2026-12-26T06:15:14Z"
    assert web["spec"]["selector"] == {"matchLabels": {"app": "web"}}
    assert web["spec"]["strategy"]["rollingUpdate"]["maxSurge"] == "25%"
    assert web["spec"]["template"]["spec"]["containers"][0]["env"][1]["name"] == "SETTING_1"


def test_the_writer_is_found_without_decoding_everything(stored: Stored) -> None:
    for key, values in stored.items():
        entries = decode(values[-1]).data["metadata"].get("managedFields", [{"manager": ""}])
        if b"/events/" not in key:
            assert writer_of(values[-1]) in [entry["manager"] for entry in entries]
    assert {writer_of(value) for value in stored[WEB][-10:]} == {"autoscaler", "gitops-sync"}
    event = field(1, field(17, field(1, b"manager")))
    for source, writer in ((field(5, field(1, b"kubelet")), "kubelet"), (b"", "manager")):
        assert writer_of(protobuf(b"v1", b"Event", event + source)) == writer


@given(st.data())
def test_a_damaged_object_has_any_writer_or_none(stored: Stored, data: st.DataObject) -> None:
    value = stored[data.draw(st.sampled_from(sorted(stored)))][-1]
    at = data.draw(st.integers(0, min(len(value), 400)))
    assert isinstance(writer_of(value[:at] + data.draw(st.binary()) + value[at + 1 :]), str)


def test_unknown_kinds_and_fields_are_shown_by_number() -> None:
    body = field(1, field(1, b"shop") + field(99, 7)) + field(2, field(1, b"a.example"))
    assert decode(protobuf(b"route.openshift.io/v1", b"Route", body)).data == {
        "apiVersion": "route.openshift.io/v1",
        "kind": "Route",
        "metadata": {"name": "shop", "#99": 7},
        "#2": {"#1": "a.example"},
    }


SECRET = {"apiVersion": "v1", "kind": "Secret"}


@pytest.mark.parametrize(
    "content", ["2026-03-01T10:00:00.5Z", "10.0.0.7:2379", "running", "250m", 12, True, None]
)
def test_what_cannot_be_a_secret_is_shown(content: object) -> None:
    assert json.loads(render(as_json({"a": content}))) == {"a": content}


@pytest.mark.parametrize(
    ("data", "secret"),
    [
        ({"password": [104, 117]}, "117"),
        ({"password": {"0": 104, "1": 117}}, "117"),
        ({"3f2b8c1e-9d4a-4b7e-a1c2-5e6f7a8b9c0d": 1}, "9d4a"),
        ({"hvs.QxTbLmZqRwKpVdNsYhGc": 1}, "QxTb"),
        (SECRET | {"metadata.name": "hunter2"}, "hunter2"),
    ],
)
def test_secrets_in_names_and_in_byte_arrays(data: Any, secret: str) -> None:
    assert secret not in render(as_json(data)) + repr(compare(b"{}", as_json(data)))


@pytest.mark.parametrize(
    ("old", "new", "paths"),
    [
        ({"a": [1, 2], "b": 3}, {"b": 3, "a": [2, 1]}, []),
        (
            {"a": [{"name": "x"}]},
            {"a": [{"name": "w", "n": 1}, {"name": "x"}]},
            ["a[0]"],
        ),
        (
            {"a": [{"ip": "x", "n": 1}, {"ip": "y"}]},
            {"a": [{"ip": "y", "n": 1}]},
            ["a[0]", "a[0].n"],
        ),
        ({"a": [{"p": 1}, {"p": 2}, {"p": 3}]}, {"a": [{"p": 2}, {"p": 3}]}, ["a[0]"]),
        ({"a": [1, 2]}, {"a": [1, 3]}, ["a[1]"]),
        ({}, {"labels": {"app": "web"}}, ["labels.app"]),
        ({"a": {"b": 1}}, {"a": 1}, ["a"]),
    ],
)
def test_changed_fields(old: Any, new: Any, paths: list[str]) -> None:
    assert [each.path for each in compare(as_json(old), as_json(new)).changes] == paths


def test_text_is_compared_by_line() -> None:
    assert compare(b"a\nb\nc", b"a\nx\nc", reveal=True).changes == [("line 2", "b", "x")]
    assert compare(b"10.0.0.1,10.0.0.2", b"10.0.0.2,10.0.0.1").kind == "reordered"
    assert compare(b"12", b"21").kind == "updated"


@pytest.mark.parametrize("value", ["a\x9b2J", '{"a": "\x9b2J"}'])
def test_terminal_escapes_are_not_rendered(value: str) -> None:
    assert "\\u009b2J" in render(value.encode(), reveal=True)


def nested(depth: int) -> bytes:
    body = b""
    for _ in range(depth):
        body = field(1, body)
    return body


@pytest.mark.parametrize(
    "value",
    [
        b"[" * 100_000,
        b"[" * 500 + b"]" * 500,
        b"[" + b"0," * 500_000 + b"0]",
        protobuf(b"v1", b"Pod", field(9, 1) * 500_000),
        protobuf(b"v1", b"Pod", field(1, 5)),
        protobuf(b"v1", b"Pod", field(1, field(8, field(1, 1 << 62)))),
        b"k8s:enc:aescbc:v1:key1:\x00\x01",
        CBOR_MAGIC + b"\x81" * 100_000,
        CBOR_MAGIC + b"\x9b" + b"\x7f" * 8,
        CBOR_MAGIC + b"\xa1\x01\x02",
        CBOR_MAGIC + b"\x81\xf7",
    ],
    ids=range(11),
)
def test_hostile_values_are_opaque(value: bytes) -> None:
    assert decode(value).format not in ("kubernetes", "json")


def test_cbor_tags_are_not_interpreted() -> None:
    """Tags 28 and 29 would make an array that contains itself, and 35 a regular expression."""
    assert decode(CBOR_MAGIC + bytes.fromhex("d81c82d81d00d8236128")).data == [0, "("]


@given(st.binary(max_size=40))
def test_damaged_cbor_never_raises(data: bytes) -> None:
    assert render(CBOR_MAGIC + b"\x81" + data)


def test_deep_unknown_fields_end_in_bytes() -> None:
    assert "#2" in render(protobuf(b"a/v1", b"Deep", field(2, nested(2000))))


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["metadata", "managedFields", "fieldsV1", "name", "value", "annotations"]
            ),
            inner,
        )
    ),
    max_leaves=10,
)


@given(st.data())
def test_damaged_objects_never_raise(stored: Stored, data: st.DataObject) -> None:
    value = bytearray(stored[WEB][-1])
    for _ in range(data.draw(st.integers(1, 3))):
        value[data.draw(st.integers(0, len(value) - 1))] = data.draw(st.integers(0, 255))
    assert render(bytes(value))
    assert compare(stored[WEB][-2], bytes(value)).summary


@settings(max_examples=examples(40))
@given(JSON, JSON)
def test_objects_of_any_shape_never_raise(old: Any, new: Any) -> None:
    before, after = (as_json(SECRET | {"metadata": each}) for each in (old, new))
    assert render(after)
    assert (compare(before, after).kind == "unchanged") == (before == after)


@pytest.mark.compat
def test_the_table_agrees_with_the_installed_api_server() -> None:
    program = os.environ.get("KUBE_APISERVER") or pytest.skip("KUBE_APISERVER is not set")
    generated = {line.split()[0]: line for line in generate(Path(program).read_bytes())}
    if not generated:
        pytest.skip("kube-apiserver 1.35 and later embed no descriptors")
    for name in ("core.v1.Pod", "core.v1.Event", "apps.v1.DeploymentSpec", schema.OBJECT_META):
        names = [word.split(":")[1] for word in generated[name].split()[1:]]
        assert names == [each.name for each in schema.fields_of(name).values()]
