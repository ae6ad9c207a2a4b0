"""Finds the prose of the repository and the sentences in it that do not name their subject."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.tidy.source import module

PRONOUNS = (
    *("who", "whoever", "whose", "whom", "what", "whatever", "nobody", "somebody", "someone"),
    *("everybody", "everyone", "anybody", "anyone"),
)
_COUNTS = "one|those|none|neither"
"""These words may stand before a noun, as in "one batch". They do not if one of these follows."""
_VERBS = "is|are|was|were|has|have|had|can|could|may|might|must|should|will|would|does|do|did"
_OTHERS = "that|which|who|whose|whom|of them|of those|of these|in|on|at|to|from|with|without"

NAMELESS = re.compile(
    r"(?:(?:and|but|so|or|then|yet) )?"
    rf"(?:{'|'.join(PRONOUNS)}|no one|(?:{_COUNTS}) (?:{_VERBS}|{_OTHERS}))\b",
    re.IGNORECASE,
)
"""The forbidden openings of a sentence: a pronoun stands where the reader needs a noun."""

NAMELESS_TEST = re.compile(rf"test_(?:{'|'.join(PRONOUNS)}|those)_")

SENTENCE = re.compile(r"(?<=[.:!?])[\"')\]]*\s+|\s+·\s+|\n\s*\n")

SLASH_COMMENT = re.compile(r"(?<!\S)(?://.*(?:\n[ \t]*//.*)*|/\*(?s:.*?)\*/)")
"""A comment begins a line or follows a space. So the `//` of a URL begins none."""


class Prose(NamedTuple):
    """A run of text that people read."""

    line: int
    """Its first line in the file, counted from 1."""
    text: str


def python_prose(source: str, nodes: list[ast.AST]) -> Iterator[Prose]:
    """The comments, the strings that stand as documentation, and strings of several words."""
    yield from comments(source)
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            yield Prose(node.lineno, node.value)


def comments(source: str) -> Iterator[Prose]:
    """Each run of whole-line comments as one text, and each comment behind code."""
    run: list[str] = []
    for number, line in enumerate([*source.splitlines(), ""], 1):
        text = line.strip()
        if text.startswith("#"):
            run.append(text.lstrip("#!:").strip())
            continue
        if run:
            yield Prose(number - len(run), "\n".join(run))
            run = []
        if "  # " in line:
            yield Prose(number, line.partition("  # ")[2])


def markdown_prose(source: str) -> Iterator[Prose]:
    """The paragraphs, list items and table cells outside code blocks."""
    fenced = False
    run: list[str] = []
    for number, line in enumerate([*source.splitlines(), ""], 1):
        text = line.strip()
        fence = text.startswith("```")
        begins = text[:1] in "#|" or re.match(r"([-*]|\d+\.) ", text)
        if run and (fence or fenced or not text or begins):
            yield Prose(number - len(run), "\n".join(run))
            run = []
        if fence:
            fenced = not fenced
        elif text.startswith("|"):
            yield from (Prose(number, cell.strip()) for cell in text.split("|"))
        elif text and not fenced:
            run.append(re.sub(r"^([-*#]+|\d+\.)\s+", "", text))


def script_prose(source: str) -> Iterator[Prose]:
    """The comments of a shell script, a Makefile or a configuration file."""
    for number, line in enumerate(source.splitlines(), 1):
        if found := re.search(r"(?:^|\s)#+ (.*)", line):
            yield Prose(number, found[1])


def slash_prose(source: str) -> Iterator[Prose]:
    """The comments of JavaScript, CSS or Go: each run of `//` lines, and each `/* */`."""
    for found in SLASH_COMMENT.finditer(source):
        text = re.sub(r"(?m)^[ \t]*(?://|/?\*+(?!/))|\*/$", "", found[0])
        yield Prose(source.count("\n", 0, found.start()) + 1, text)


def prose(path: Path, source: str) -> Iterator[Prose]:
    """All prose of a file, by the kind that its name tells."""
    if path.suffix == ".py":
        return python_prose(source, module(path).nodes)
    if path.suffix in (".js", ".css", ".go"):
        return slash_prose(source)
    return markdown_prose(source) if path.suffix == ".md" else script_prose(source)


def nameless(text: str) -> Iterator[str]:
    """The sentences of a text that open with a pronoun instead of their subject; questions may."""
    for sentence in SENTENCE.split(text):
        plain = " ".join(sentence.split()).lstrip("\"'`*_(-> ")
        if NAMELESS.match(plain) and " " in plain and not plain.endswith("?"):
            yield plain
