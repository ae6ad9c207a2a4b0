"""How eskerctl formats bytes, sizes, durations and tables."""

from __future__ import annotations

import click
import pytest

from esker.ctl.cli import run
from esker.ctl.options import BAD_ARGUMENTS, Duration, setting
from esker.ctl.output import (
    field_lines,
    human_seconds,
    render_table,
)
from esker.ctl.parsing import Command, plain_booleans
from esker.ctl.views.inventory import summary_of
from esker.objects.quoting import quoted

QUOTED = [
    (b"plain", '"plain"'),
    (b'say "x" \\', '"say \\"x\\" \\\\"'),
    (b"a\n\t\r\x07", '"a\\n\\t\\r\\a"'),
    (b"\x00\x7f", '"\\x00\\x7f"'),
    (b"\xff\xfe", '"\\xff\\xfe"'),
    ("grün €".encode(), '"grün €"'),
    ("\u200b".encode(), '"\\u200b"'),
]


@pytest.mark.parametrize(("data", "text"), QUOTED)
def test_strings_are_quoted_as_in_go(data: bytes, text: str) -> None:
    assert quoted(data) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.000_25, "250µs"), (0.0125, "12.5ms"), (1.000309, "1.000309s")]
)
def test_durations_are_printed_as_in_go(seconds: float, text: str) -> None:
    assert human_seconds(seconds) == text


def test_tables_are_rendered_as_in_etcdctl() -> None:
    table = render_table(("ID", "STATUS"), [("8e9e05c52164694d", "started"), ("1", True)])
    assert table.splitlines() == [
        "┌──────────────────┬─────────┐",
        "│        ID        │ STATUS  │",
        "├──────────────────┼─────────┤",
        "│ 8e9e05c52164694d │ started │",
        "│                1 │    true │",
        "└──────────────────┴─────────┘",
    ]


def test_fields() -> None:
    fields = [("Key", b"a\xff"), ("Count", 3), ("More", False), ("", None)]
    assert list(field_lines(fields)) == [
        '"Key" : "a\\xff"',
        '"Count" : 3',
        '"More" : false',
        "",
    ]


# Options


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("5s", 5.0),
        ("1m30s", 90.0),
        ("200ms", 0.2),
        ("1.5h", 5400.0),
        (".5m", 30.0),
        ("0", 0.0),
        ("-5s", -5.0),
    ],
)
def test_durations_are_parsed_as_in_go(text: str, seconds: float) -> None:
    assert Duration().convert(text, None, None) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "5", "s", "5 s", "1m x"])
def test_bad_durations(text: str) -> None:
    with pytest.raises(click.UsageError, match="is not a duration"):
        Duration().convert(text, None, None)


def test_boolean_flags_with_a_value() -> None:
    flags = {"--prefix": [], "--hex": [], "--ask": ["--no-ask"]}
    given = ["--prefix=true", "--hex=false", "--ask=0", "--limit=1", "x", "--", "--prefix=true"]
    plain = ["--prefix", "--no-ask", "--limit=1", "x", "--", "--prefix=true"]
    assert plain_booleans(given, flags) == plain


UNUSABLE = [
    (["--endpoints=here:port"], "'here:port' is not an endpoint such as 127.0.0.1:2379"),
    (["--endpoints=ftp://a:1"], "'ftp://a:1' is not an endpoint"),
    (["--endpoints=[::1"], "'[::1' is not an endpoint"),
    (["--endpoints=a:99999"], "'a:99999' is not an endpoint"),
    (["--cacert=none.pem"], "open none.pem: no such file or directory"),
    (["--cacert="], "empty string is passed to --cacert option"),
    (["--cert=none.pem"], "a client certificate and its key"),
]


@pytest.mark.parametrize(("arguments", "message"), UNUSABLE)
def test_settings_are_validated_before_connecting(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["get", "a", *arguments]) == BAD_ARGUMENTS
    assert capsys.readouterr().err.startswith(f"Error: {message}")


@click.command("probe", cls=Command)
@click.argument("words", nargs=-1)
def probe(words: tuple[str, ...]) -> None:
    click.echo(f"{setting('endpoints', 'none')} {setting('hex', False)} {len(words)}")


SOURCES = [
    ([], {}, "none False 0"),
    ([], {"ETCDCTL_ENDPOINTS": "e"}, "e False 0"),
    ([], {"ETCDCTL_ENDPOINTS": "e", "ESKERCTL_ENDPOINTS": "s"}, "s False 0"),
    (["--endpoints", "f"], {"ESKERCTL_ENDPOINTS": "s"}, "f False 0"),
    (["a", "--endpoints=f", "b", "--hex"], {}, "f True 2"),
    (["--endpoints=f,g", "--endpoints=h"], {}, "f,g,h False 0"),
    ([], {"ETCDCTL_HEX": "true"}, "none True 0"),
]


@pytest.mark.parametrize(("arguments", "environment", "printed"), SOURCES)
def test_precedence_of_flags_and_variables(
    arguments: list[str],
    environment: dict[str, str],
    printed: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for prefix in ("ESKERCTL_", "ETCDCTL_"):
        for name in ("ENDPOINTS", "HEX"):
            monkeypatch.delenv(prefix + name, raising=False)
    for name, text in environment.items():
        monkeypatch.setenv(name, text)
    probe.main(arguments, standalone_mode=False)
    assert capsys.readouterr().out == printed + "\n"


@pytest.mark.parametrize(
    ("error", "summary"),
    [
        ("its worker has died", "its worker has died"),
        ("{0}KeyError: 1\n\nDuring handling:\n\n{0}ValueError: a\nb", "ValueError: a"),
        ("{0}TimeLimitExceeded\nThe task was waiting here:\n  File x", "TimeLimitExceeded"),
    ],
)
def test_a_jobs_error_is_summarized_by_its_exception(error: str, summary: str) -> None:
    assert summary_of(error.format("Traceback (most recent call last):\n  File x\n")) == summary
