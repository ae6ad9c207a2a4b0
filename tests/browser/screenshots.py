"""Retakes the console's screenshots in docs/images. Needs Pillow, which comes with `plots`."""

from __future__ import annotations

import io
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from PIL import Image

from tests.browser.page import Page
from tests.browser.ui_process import KUBERNETES, eskerctl_ui
from tests.cluster.harness import ROOT
from tests.etcd_snapshots import unpack

DEPLOYMENT = "/registry/deployments/shop/web"
RELEASES = "/registry/secrets/monitoring/"
SHOTS = {
    "space": ("space", ".tile", 1400, 906),
    "history": (f"data//registry/?key={DEPLOYMENT}&tab=history", ".overall", 1200, 636),
    "secret": (
        f"data/{RELEASES}?key={RELEASES}sh.helm.release.v1.metrics.v12",
        ".value",
        1200,
        556,
    ),
}
"""The route, an element to wait for, and the width and height, by name."""


def take(page: Page, url: str, name: str) -> None:
    place, selector, width, height = SHOTS[name]
    page.emulate("setScrollbarsHidden", hidden=True)
    page.emulate(
        "setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1.5, mobile=False
    )
    page.visit(url, place)
    page.field(selector)
    page.run("return document.fonts.ready.then(() => null)")
    picture = Image.open(io.BytesIO(page.driver.get_screenshot_as_png())).convert("RGB")
    small = picture.quantize(256, Image.Quantize.MAXCOVERAGE, kmeans=1, dither=Image.Dither.NONE)
    small.save(ROOT / f"docs/images/console-{name}.png", optimize=True)


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        path = unpack(KUBERNETES, directory).rename(directory / "snapshot.db")
        with (
            eskerctl_ui(directory, "--from", str(path)) as url,
            closing(Page(directory / "profile", shutil.which("chromedriver") or "")) as page,
        ):
            for name in SHOTS:
                take(page, url, name)


if __name__ == "__main__":
    main()
