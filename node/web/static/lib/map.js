// The treemap of a space report: nested tiles for the prefixes, down to single keys. A tile's area
// is its size, its two colors are its live data and its history, and a number marks each finding.

import { h } from "./dom.js";
import { count, percent, plural, size } from "./format.js";
import { tiles } from "./treemap.js";

// In pixels: the header height and margin of a tile that contains other tiles, and a label's pitch.
const HEAD = 25;
const EDGE = 4;
const CHARACTER = 7.8;
// Tiles with fewer square pixels are merged into one.
const AREA_MIN = 150;

// The tree node for a prefix, or its closest ancestor.
export function find(node, prefix) {
  const within = (part) => (part.is_key ? prefix === part.prefix : prefix.startsWith(part.prefix));
  const next = node.parts.find(within);
  return next && node.prefix !== prefix ? find(next, prefix) : node;
}

// The node that stands for a finding's keys, or null. A finding and the tree may cut the same keys'
// names at different places.
export function nodeOf(finding, tree) {
  if (!finding.prefix) return null;
  const node = find(tree, finding.prefix);
  if (node.prefix === finding.prefix) return node;
  const below = node.parts.filter(({ prefix }) => prefix.startsWith(finding.prefix));
  if (below.length === 1) return below[0];
  return node !== tree || below.length ? node : null;
}

// `page` is described in report.js.
export function mapView(report, page, width, height) {
  const { tree, findings } = report;
  if (!tree.size && !page.prefix) {
    return h(
      "section",
      { class: "map" },
      h("h2", {}, "Where"),
      h("p", { class: "empty" }, "The database has no keys."),
    );
  }
  const node = page.prefix ? find(tree, page.prefix) : begin(tree);
  const marks = findings.map((finding, at) => ({
    number: at + 1,
    normal: finding.normal,
    node: nodeOf(finding, tree),
  }));
  const context = { ...page, top: node, marks: marks.filter((mark) => mark.node) };
  const whole = { x: 0, y: 0, width, height };
  const legend = [["live", "live data"], ["history", "history and deleted keys"]].map((
    [name, text],
  ) => h("span", { class: name }, text));
  return h(
    "section",
    { class: "map" },
    h("h2", {}, "Where", h("span", { class: "crumbs" }, crumbs(tree, node, page))),
    h(
      "div",
      { class: "tiles", style: { height: `${height}px` } },
      node.size > 0 &&
        (node.prefix
          ? tile({ node, ...node, name: node.prefix }, whole, context)
          : tilesOf(node, whole, context)),
    ),
    h(
      "p",
      { class: "scale" },
      h(
        "span",
        {},
        `${size(node.size)}, ${plural(node.keys, "key")}, ${plural(node.revisions, "revision")}`,
      ),
      h("span", { class: "legend" }, legend),
    ),
  );
}

// Without a prefix, start where the keys diverge, not at a "/" that nearly all of them share.
function begin(node) {
  const [first] = node.parts;
  return first?.parts.length && first.size > 0.98 * node.size ? begin(first) : node;
}

function crumbs(tree, node, { links }) {
  const above = [];
  for (
    let part = tree;
    part && part !== node;
    part = part.parts.find((each) => contains(each, node))
  ) above.push(part);
  const name = (part, parent) => (parent ? part.prefix.slice(parent.prefix.length) : "all keys");
  const ancestors = above.map((part, at) =>
    h("a", { href: links.map(at ? part.prefix : "") }, name(part, above[at - 1]))
  );
  return [
    ancestors,
    h("span", {}, name(node, above.at(-1))),
    links.keys && node.prefix && h("a", { class: "keys", href: links.keys(node) }, "show the keys"),
  ];
}

const contains = (node, other) =>
  node === other || node.parts.some((part) => contains(part, other));

// A node's children that are large enough to see, plus one entry for all its other keys.
function partsOf(node, area) {
  const parts = node.parts
    .filter((part) => (part.size / node.size) * area >= AREA_MIN)
    .map((part) => ({
      node: part,
      ...part,
      name: part.prefix.slice(node.prefix.length) || part.prefix,
    }));
  const left = (name) => node[name] - parts.reduce((sum, part) => sum + part[name], 0);
  const name = plural(left("keys"), parts.length ? "other key" : "key");
  const rest = {
    name,
    size: left("size"),
    old_size: left("old_size"),
    keys: left("keys"),
    revisions: left("revisions"),
    parts: [],
  };
  // Parts of nearly the same size are easier to read in the order of their names.
  const rounded = (part) => Number(part.size.toPrecision(2));
  const order = (one, other) =>
    rounded(other) - rounded(one) || one.name.localeCompare(other.name, "en", { numeric: true });
  return [...parts, ...(rest.size > 0 ? [rest] : [])].sort(order);
}

function tilesOf(node, { x, y, width, height }, context) {
  const parts = partsOf(node, width * height);
  const places = tiles(parts.map((part) => part.size), width, height);
  const siblings = parts.filter((part) => part.node).map((part) => part.name);
  return parts.map((part, at) =>
    tile(
      { ...part, siblings },
      { ...places[at], x: x + places[at].x, y: y + places[at].y },
      context,
    )
  );
}

// A tile, with nested tiles if there is room. `part.node` is missing for the tile of "other keys".
function tile(part, { x, y, width, height }, context) {
  const { node } = part;
  const inner = { x: EDGE - 1, y: HEAD - 1, width: width - 2 * EDGE, height: height - HEAD - EDGE };
  const nested = inner.width > 70 && inner.height > 40 &&
    opens(node, inner.width * inner.height, context);
  const marks = context.marks.filter((mark) =>
    node && (nested ? mark.node === node : contains(node, mark.node))
  );
  const lit = marks.some(({ number }) => number === context.pointed);
  const history = percent(part.old_size, part.size);
  const amount = part.is_key
    ? plural(part.revisions, "revision")
    : node
    ? plural(part.keys, "key")
    : `${count(part.revisions)} revisions`;
  const label = `${node?.prefix ?? part.name}: ${size(part.size)}, ${amount}, ${history} history`;
  const href = node && (part.is_key ? context.links.keys?.(node) : context.links.map(part.prefix));
  const link = { title: label, "aria-label": label, href };
  const box = {
    class: `tile ${nested ? "group" : ""} ${lit ? "lit" : ""} ${
      !nested && width > 240 && height > 130 ? "large" : ""
    }`,
    style: {
      left: `${x}px`,
      top: `${y}px`,
      width: `${width}px`,
      height: `${height}px`,
      "--old": `${(100 * part.old_size) / part.size}%`,
    },
    onmouseenter: marks.length ? () => context.point(marks[0].number) : null,
    onmouseleave: marks.length ? () => context.point(0) : null,
  };
  const title = [marks.map(badge), h("b", {}, shortened(part, width - 16 - 24 * marks.length))];
  if (nested) {
    return h(
      "div",
      box,
      h("a", { class: "head", ...link }, title, h("small", {}, size(part.size))),
      tilesOf(node, inner, context),
    );
  }
  const roomy = width > 170 && height > 70;
  const text = width > 38 && height > 22 &&
    [
      h("span", { class: "head" }, title),
      height >= 42 && width > 46 && h("small", { class: "size" }, size(part.size)),
      roomy && h("small", {}, `${amount}, ${history} history`),
    ];
  return h("a", { ...box, ...link }, text);
}

// Whether to draw a node's children. A pile of small keys says more as one tile with its prefix.
function opens(node, area, { top, marks }) {
  const drawn = node ? partsOf(node, area).filter((part) => part.node) : [];
  const marked = drawn.some((part) => marks.some((mark) => contains(part.node, mark.node)));
  return drawn.length > 0 &&
    (node === top || marked || drawn.reduce((sum, part) => sum + part.size, 0) > node.size / 3);
}

// The number of characters that all these names end with.
function sharedEnding([first = "", ...others]) {
  let length = 0;
  const isShared = () => others.every((name) => name.endsWith(first.slice(-length - 1)));
  while (others.length && length < first.length - 1 && isShared()) length++;
  return length;
}

// Cut a long name down to a part in which it differs from its siblings.
function shortened({ node, name: whole, keys, siblings = [] }, width) {
  const room = Math.floor(width / CHARACTER);
  if (whole.length <= room) return whole;
  if (!node) return `+${count(keys)}`;
  const head = whole.slice(0, Math.max(1, room - 1));
  const isUnique = siblings.filter((other) => other.startsWith(head)).length < 2;
  if (room < 16 && isUnique) return `${head}…`;
  const name = whole.slice(0, whole.length - sharedEnding(siblings));
  if (name.length < room) return `${name}…`;
  const start = room < 16 ? 0 : Math.floor(room / 3);
  return `${name.slice(0, start)}…${name.slice(start + 1 - Math.max(2, room))}`;
}

export const badge = ({ number, normal }) =>
  h("span", { class: normal ? "badge normal" : "badge" }, String(number));
