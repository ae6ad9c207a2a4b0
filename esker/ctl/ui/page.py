"""Packs a space report and the console's code for drawing it into one HTML document.

The page makes no requests, which its Content-Security-Policy enforces. It contains only the report,
the same as `eskerctl space -w json`.
"""

from __future__ import annotations

import base64
import hashlib
import html
import json
import re
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

_FOLDER = files("esker.node.web") / "static"
_MODULES = (
    *("lib/bytes.js", "lib/dom.js", "lib/format.js", "lib/treemap.js", "lib/map.js"),
    *("lib/report.js", "standalone.js"),
)
"""`standalone.js` and all that it imports. They share one scope, so their names must differ."""

_PAGE = """\
<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>What fills {name}</title>
<style>{style}</style>
</head>
<body>
<header id="top">
<span class="brand">esker</span>
<span class="where">What fills {name}, at revision {revision:,}</span>
</header>
<noscript><p class="alone">{verdict}</p><ol class="alone">{findings}</ol></noscript>
<main id="view" class="space"></main>
<script type="application/json" id="report">{report}</script>
<script type="module">{script}</script>
</body>
</html>"""


def page_of(report: Mapping[str, Any], name: str) -> str:
    """Return the page for a report in its JSON form. `name` says which database it describes."""
    script = re.sub(r"^(import [^;]*;\n|export )", "", "".join(map(_text, _MODULES)), flags=re.M)
    style = re.sub(r"\.\./(fonts/[\w.-]+)", _font, _text("style/base.css"))
    style += _text("style/views.css")
    return _PAGE.format(
        policy=f"default-src 'none'; font-src data:; script-src {_hash(script)};"
        f" style-src {_hash(style)}; base-uri 'none'; form-action 'none'",
        name=html.escape(name),
        revision=report["last_revision"],
        style=style,
        # Ticket systems often preview attachments without running their scripts.
        verdict=html.escape(report["verdict"]["text"]),
        findings="".join(
            f"<li>{each['share']:.0%}: {html.escape(each['text'])} {html.escape(each['remedy'])}"
            for each in report["findings"]
        ),
        # A key may contain "</script>".
        report=json.dumps(report, separators=(",", ":")).replace("<", "\\u003c"),
        script=script,
    )


def _text(name: str) -> str:
    return (_FOLDER / name).read_text(encoding="utf-8")


def _font(found: re.Match[str]) -> str:
    return f"data:font/woff2;base64,{base64.b64encode((_FOLDER / found[1]).read_bytes()).decode()}"


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
