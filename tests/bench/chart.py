"""Draws the first table of docs/benchmark.md. The output belongs in docs/benchmark.svg."""

from __future__ import annotations

import re
from html import escape
from math import log2
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/benchmark.md"
WIDTH, LINE, EVEN, PER_DOUBLING = 800, 26, 540, 100
"""In pixels. EVEN is where a ratio of 1 lies."""


def chart(page: str) -> str:
    table = page[page.index("\n|") :].partition("\n\n")[0]
    rows = re.findall(r"^\| (.*?) \|.* \| ([\d.]+) \|$", table, re.MULTILINE)
    bottom = LINE * len(rows) + 8
    parts = [f'<rect width="{WIDTH}" height="{bottom + LINE}" fill="white"/>']
    for ratio, text in ((0.5, "half as good"), (1, "etcd"), (2, "twice as good"), (4, "4 times")):
        x = EVEN + round(PER_DOUBLING * log2(ratio))
        parts += [
            f'<path d="M{x} 4V{bottom}" stroke="{"black" if ratio == 1 else "lightgray"}"/>',
            f'<text x="{x}" y="{bottom + 16}" text-anchor="middle">{text}</text>',
        ]
    for number, (name, ratio) in enumerate(rows):
        y, length = LINE * number + 8, round(PER_DOUBLING * log2(float(ratio)))
        color = "teal" if length >= 0 else "chocolate"
        parts += [
            f'<text x="8" y="{y + 14}">{escape(name)}</text>',
            f'<path d="M{EVEN} {y + 9}h{length}" stroke="{color}" stroke-width="18"/>',
            f'<text x="{EVEN + max(length, 0) + 6}" y="{y + 14}">{ratio}</text>',
        ]
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + LINE}"'
    return "\n".join([f'{head} font-family="sans-serif" font-size="14">', *parts, "</svg>\n"])


if __name__ == "__main__":
    print(chart(PAGE.read_text()), end="")
