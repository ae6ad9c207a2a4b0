// The page that `eskerctl space -w html` writes: one report, which is embedded in the document.

import { fromAddress, textOf, toAddress, toBytes } from "./lib/bytes.js";
import { render } from "./lib/dom.js";
import { details, overview, widthOf } from "./lib/report.js";

const root = document.getElementById("view");
const embedded = JSON.parse(document.getElementById("report").textContent);
const links = { map: (prefix) => `#${toAddress(toBytes(prefix))}` };

function show(pointed = 0) {
  const prefix = textOf(fromAddress(location.hash.slice(1))) ?? "";
  render(
    root,
    overview(embedded),
    details(embedded, { width: widthOf(root), prefix, links, pointed, point: show }),
  );
}

addEventListener("hashchange", () => show());
new ResizeObserver(() => show()).observe(root);
