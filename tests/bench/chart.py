"""Draws docs/images/benchmarks.svg from docs/benchmarks.json. Needs the `plots` extra.

    python -m tests.bench.chart [DATA [PICTURE]]

The data is a list of groups, each in the form that `bench_kubernetes --json` writes:

    {"title": "...", "better": "lower",
     "rows": [{"name": "...", "unit": "ms", "esker": 1.5, "etcd": 2.0}]}

`better` is "lower" or "higher", and a row can override it. A bar shows how many times better esker
is, so a win always points to the right. If a row also has an `interpreted` figure, a dot shows that
build. Rows with a zero, such as the number of elections, have no ratio and are left out, as are
those about the load generator and the one compaction request.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any, NamedTuple

from tests.cluster.harness import ROOT

WIN, LOSS, INK = "#2f81f7", "#db6d28", "#768390"
"""Each has a contrast of more than 3:1 with both white and near black."""
ROW_INCHES = 0.23
TICKS = (0.01, 0.03, 0.1, 0.25, 0.5, 1, 2, 4, 10, 30, 100)


class Bar(NamedTuple):
    """`gains` has esker's, then the interpreted build's if known. Above 1, esker is better."""

    name: str
    gains: list[float]


def bars(group: dict[str, Any]) -> list[Bar]:
    found = []
    for row in group["rows"]:
        figures = [row[build] for build in ("esker", "interpreted") if build in row]
        etcd = row["etcd"]
        if all(figures) and etcd and not row["name"].startswith(("generator", "compaction")):
            higher_is_better = row.get("better", group["better"]) == "higher"
            gains = [each / etcd if higher_is_better else etcd / each for each in figures]
            found.append(Bar(row["name"], gains))
    return found


def _draw_group(axes: Any, title: str, rows: list[Bar]) -> None:
    for y, row in enumerate(rows):
        gain, *interpreted = row.gains
        axes.barh(y, gain - 1, left=1, height=0.68, color=WIN if gain >= 1 else LOSS)
        for each in interpreted:
            axes.plot(each, y, "o", color=INK, markeredgecolor="white")
        label = " / ".join(f"{each:.2f}" for each in row.gains)
        axes.annotate(
            label, (1, y), (6, 0), ("axes fraction", "data"), "offset points", va="center"
        )
    axes.set_yticks(range(len(rows)), [row.name for row in rows])
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.set_title(title, weight="bold", fontsize=10)
    axes.axvline(1, color=INK, linewidth=1)
    axes.tick_params(length=0, colors=INK, labelbottom=True)
    axes.grid(axis="x", color=INK, alpha=0.2)
    axes.set(frame_on=False, axisbelow=True)


def draw(groups: list[dict[str, Any]], picture: Path) -> None:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    panels = [bars(group) for group in groups]
    heights = [len(rows) for rows in panels]
    gains = [gain for rows in panels for row in rows for gain in row.gains]
    low, high = min(*gains, 0.8) / 1.1, max(*gains, 1.5) * 1.1
    with rc_context({"font.size": 9, "text.color": INK, "svg.hashsalt": "esker"}):
        figure = Figure((9, ROW_INCHES * sum(heights) + 0.7 * len(panels)), layout="constrained")
        grid = figure.subplots(len(panels), sharex=True, squeeze=False, height_ratios=heights)
        for (axes,), group, rows in zip(grid, groups, panels, strict=True):
            _draw_group(axes, group["title"], rows)
        if any(len(row.gains) > 1 for rows in panels for row in rows):
            figure.suptitle("Bars: the compiled build. Dots: the interpreted build.", fontsize=10)
        last = grid[-1][0]
        last.set_xscale("log")
        last.set_xticks(TICKS, [f"{tick:g}" for tick in TICKS])
        last.minorticks_off()
        last.set_xlim(low, high)
        last.set_xlabel("times better than etcd (log scale); below 1, etcd is better", color=INK)
        figure.savefig(picture, transparent=True, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    docs = ROOT / "docs"
    parser.add_argument("data", nargs="?", type=Path, default=docs / "benchmarks.json")
    parser.add_argument("picture", nargs="?", type=Path, default=docs / "images/benchmarks.svg")
    options = parser.parse_args()
    draw(json.loads(options.data.read_text()), options.picture)


if __name__ == "__main__":
    main()
