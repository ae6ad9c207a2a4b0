"""Parses the commands in the documentation, and the output shown for them.

A `console` block has commands after `$ `, each followed by its output, in which `...` matches
anything. An `sh` block has only commands. These comments, invisible to readers, can precede a
block:

    <!-- cluster: 3 -->                 three members run; flags may follow, as in `1 max-txn-ops=9`
    <!-- before: touch backup.db -->    a command that the page needs but does not show
    <!-- stays -->                      the next block's command keeps running until the page ends
    <!-- run by: tests/x.py -->         another test runs the next block
    <!-- scenario: quorum loss -->      what follows is a test of its own, in an empty directory

A block with a title, such as `title="try.py"`, is a file that the reader writes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted((ROOT / "docs").rglob("*.md"))
LANGUAGES = ("console", "sh")

FENCE = re.compile(r'^(?P<indent> *)```(?P<language>\w*)(?: title="(?P<title>[^"]+)")?')
COMMENT = re.compile(r"<!-- (?P<kind>cluster|before|stays|run by|scenario)(?:: (?P<text>.+?))? -->")


class Step(NamedTuple):
    """One step: a comment, a command with the output shown on the page, or a file.

    `kind` is the comment's kind, `run` or `file`. `output` is None if the page shows none; for a
    file, it is the file name.
    """

    line: int
    kind: str
    text: str
    output: str | None = None


def steps(page: Path, test: str = "") -> Iterator[Step]:
    """Yield a page's steps in order. A `test` only gets the commands of blocks that name it."""
    stays, runner = False, ""
    lines = enumerate(page.read_text().splitlines(), 1)
    for number, line in lines:
        if found := COMMENT.search(line):
            kind, text = found["kind"], found["text"] or ""
            stays = stays or kind == "stays"
            runner = text if kind == "run by" else runner
            if kind != "stays" and not test:
                yield Step(number, kind, text)
        elif fence := FENCE.match(line):
            block = [text.removeprefix(fence["indent"]) for text in rest_of_block(lines)]
            if runner != test:
                pass
            elif fence["title"]:
                yield Step(number, "file", "\n".join(block) + "\n", fence["title"])
            elif fence["language"] in LANGUAGES:
                *first, last = commands(fence["language"], block, number + 1)
                yield from first
                yield last._replace(kind="stays") if stays else last
            stays, runner = False, ""


def scenarios(page: Path) -> dict[str, list[Step]]:
    """Return a page's steps by scenario. Those before the first scenario have the page's name."""
    name = page.stem
    found: dict[str, list[Step]] = {}
    for step in steps(page):
        if step.kind == "scenario":
            name = "-".join([page.stem, *step.text.split()])
            assert name not in found, f"{page.name}:{step.line}: {name} is used twice"
        else:
            found.setdefault(name, []).append(step)
    return found


def rest_of_block(lines: Iterator[tuple[int, str]]) -> Iterator[str]:
    for _, line in lines:
        if line.strip() == "```":
            return
        yield line


def commands(language: str, block: list[str], first: int) -> Iterator[Step]:
    """Yield the commands of a block that starts at line `first`."""
    if language == "sh":
        yield Step(first, "run", "\n".join(block))
        return
    begins = [number for number, line in enumerate(block) if line.startswith("$ ")]
    for begin, end in zip(begins, [*begins[1:], len(block)], strict=True):
        last = begin
        while block[last].endswith("\\"):
            last += 1
        command = "\n".join(block[begin : last + 1]).removeprefix("$ ")
        yield Step(first + begin, "run", command, "\n".join(block[last + 1 : end]) or None)


def pattern(output: str) -> re.Pattern[str]:
    """Return a pattern for expected output, in which `...` matches anything."""
    parts = ("\n".join(line.rstrip() for line in output.splitlines())).strip().split("...")
    return re.compile(r"[\s\S]*?".join(map(re.escape, parts)))
