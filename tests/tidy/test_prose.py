"""Every sentence names its subject, and the page of limits names constants that exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.tidy.prose import NAMELESS_TEST, nameless, prose
from tests.tidy.source import IN_ONE_PROCESS, ROOT, files

pytestmark = IN_ONE_PROCESS

UNREAD = {".png", ".ico", ".db", ".snap", ".json", ".xz", ".woff2"}
TEXTS = [
    path
    for path in files()
    if path.suffix not in UNREAD and path.name not in ("LICENSE", "test_prose.py")
]


def test_sentences_name_their_subject() -> None:
    faults = []
    for path in TEXTS:
        source = (ROOT / path).read_text(errors="replace")
        for text in prose(path, source):
            faults += [f"{path}:{text.line}: {sentence}" for sentence in nameless(text.text)]
    assert faults == []


def test_names_of_tests_name_their_subject() -> None:
    found = [
        f"{path}: {name[0]}"
        for path in TEXTS
        if path.suffix == ".py"
        for name in NAMELESS_TEST.finditer((ROOT / path).read_text())
    ]
    assert found == []


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("Who asks waits.", 1),
        ("The member stops. What is left is written.", 1),
        ("One that leads goes on; others wait.", 1),
        ("Who leads?", 0),
        ("One batch holds all effects of an entry.", 0),
        ("Those members are gone.", 0),
    ],
)
def test_the_search_itself(text: str, found: int) -> None:
    assert len(list(nameless(text))) == found


@pytest.mark.parametrize(
    ("name", "source", "lines"),
    [
        ("a.js", "// What is shown.\nf(); // Who asks waits.", [1, 2]),
        ("a.js", "f();\n/**\n * The page stops.\n * What is left is sent.\n */", [2]),
        ("a.js", '// The page shows\n// what is left.\nf("http://what is this");', []),
        ("a.css", "a {} /* What is shown. */\n/* The links. */", [1]),
    ],
)
def test_comments_with_slashes_are_read(name: str, source: str, lines: list[int]) -> None:
    assert [each.line for each in prose(Path(name), source) if any(nameless(each.text))] == lines


def test_limits_name_their_constants() -> None:
    rows = re.findall(r"`(\w+)`, `([\w/]+\.py)`", (ROOT / "docs/limits.md").read_text())
    assert len(rows) > 40
    assert [row for row in rows if row[0] not in (ROOT / row[1]).read_text()] == []
