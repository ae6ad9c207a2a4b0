// Renders a space report, for the Space view and for the page of `eskerctl space -w html`. Nothing
// here calls the API. The caller passes in a `page`:
//
// - `width`: the available width in pixels.
// - `prefix`: what the map is zoomed to.
// - `links.map(prefix)`, `links.keys(node)`: the URLs that zoom the map, and that show a tree
//   node's keys. The second is missing if there are no keys to browse.
// - `pointed`, `point(number)`: the number of the finding under the mouse (0: none), and its
//   setter.

import { h } from "./dom.js";
import { count, duration, moment, percent, plural, size } from "./format.js";
import { badge, mapView, nodeOf } from "./map.js";

const PARTS = [
  ["live", "live data", "the latest value of each key"],
  ["history", "history", "older values of these keys"],
  ["deleted", "deleted keys", "all values of deleted keys"],
  ["overhead", "overhead", "partly filled pages and metadata"],
  ["unknown", "not analyzed yet", "written since the last analysis"],
  ["free", "free pages", "reused before the file grows"],
];
const RATE_UNITS = [["second", 1], ["minute", 60], ["hour", 3600]];
const VISIBLE = 0.05;
const ROWS = 10;
// From this width on, the findings are a column beside the map. In pixels.
const WIDE = 1000;
const COLUMN = 460;
const GUTTER = 32;

export const widthOf = (root) =>
  root.clientWidth - 2 * parseFloat(getComputedStyle(root).paddingLeft);

// The headline and the bar for a report that stands alone, without a running member's status.
export function overview(report) {
  const { file, keys, revisions, quota, verdict } = report;
  const compacted = report.compact_revision
    ? `was last compacted at revision ${count(report.compact_revision)}`
    : "was never compacted";
  const frees = `It ${compacted}. A compaction would free ${
    report.compaction_frees ? size(report.compaction_frees) : "nothing"
  }.`;
  return [
    h(
      "section",
      { class: `verdict ${verdict.severity === "critical" ? "bad" : ""}` },
      h("h1", { class: "sentence" }, withCode(verdict.text)),
      (verdict.culprit || verdict.detail) &&
        h("p", {}, withCode(`${verdict.culprit} ${verdict.detail}`)),
      h(
        "p",
        {},
        `${size(file)} in ${plural(keys, "key")} and ${plural(revisions, "revision")}. ${frees}`,
      ),
    ),
    bar(report, file, quota, quota && size(quota)),
  ];
}

// The verdict, for a view that has a headline of its own.
export const verdictView = ({ text, culprit, detail }) =>
  h("p", { class: "sentence" }, withCode([text, culprit, detail].join(" ")));

// The whole bar is the quota, unless the file is larger, or too small to be seen on that scale.
// `limit` is shown as the quota's value.
export function bar(sums, file, quota, limit) {
  const whole = quota > file && file >= VISIBLE * quota ? quota : file;
  const width = (bytes) => `${((bytes / whole) * 100).toFixed(2)}%`;
  const shown = PARTS.filter(([name]) => sums[name]);
  return h(
    "section",
    { class: "space-bar" },
    h(
      "div",
      {
        class: "bar",
        role: "img",
        "aria-label": shown.map(([name, text]) => `${text}: ${size(sums[name])}`).join(", "),
      },
      shown.map(([name]) =>
        h("span", { class: `part ${name}`, style: { width: width(sums[name]) } })
      ),
      quota > 0 && whole > quota && h("span", { class: "quota", style: { left: width(quota) } }),
    ),
    h(
      "dl",
      {},
      shown.map(([name, text, meaning]) =>
        h("div", { title: meaning }, h("dt", { class: name }, text), h("dd", {}, size(sums[name])))
      ),
      quota > 0 &&
        h(
          "div",
          { class: "limit" },
          h("dt", {}, whole < quota ? "quota, off the scale" : "quota"),
          h("dd", {}, limit),
        ),
    ),
  );
}

// The findings, the map and the largest keys. `actions` are buttons that go above the findings.
export function details(report, page, actions) {
  const wide = page.width >= WIDE;
  const calm = report.findings.every(({ normal }) => normal) &&
    h("p", { class: "empty" }, "No client is at fault.");
  const cards = report.findings.map((finding, at) => findingView(finding, at + 1, report, page));
  return [
    h(
      "div",
      {
        class: wide ? "details wide" : "details",
        style: { "--column": `${COLUMN}px`, "--gutter": `${GUTTER}px` },
      },
      h(
        "section",
        { class: "causes" },
        h("h2", {}, "Why", h("span", { class: "actions" }, actions)),
        calm,
        h("div", { class: "cards" }, cards),
      ),
      mapView(report, page, wide ? page.width - COLUMN - GUTTER : page.width, wide ? 560 : 420),
    ),
    report.growth && growthView(report.growth),
    owners("By resource", "Resource", report.resources),
    owners("By namespace", "Namespace", report.namespaces),
    largest(report, page),
  ];
}

function findingView(finding, number, { tree }, { links, pointed, point }) {
  const { text, remedy, share, normal, evidence = [] } = finding;
  const node = nodeOf(finding, tree);
  const href = node && (node.is_key ? links.keys?.(node) : links.map(node.prefix));
  const helps = finding.compaction_helps
    ? h("span", { class: "helps" }, "compaction helps")
    : !normal && h("span", { class: "helps not" }, "compaction will not help");
  return h(
    "article",
    {
      class: `card finding ${normal ? "normal" : ""} ${number === pointed ? "lit" : ""}`,
      onmouseenter: () => point(number),
      onmouseleave: () => point(0),
    },
    h(
      "header",
      {},
      badge({ number, normal }),
      h("b", {}, percent(share, 1)),
      h("small", {}, `of the file, ${size(finding.size)}`),
      helps,
    ),
    h("h3", {}, text),
    finding.since && finding.writes > 1 && h("p", { class: "evidence pace" }, pace(finding)),
    evidence.length > 0 && h("p", { class: "evidence" }, evidence.join(" ")),
    remedy && h("p", {}, withCode(remedy)),
    node && h("a", { class: "key", href, title: finding.prefix }, finding.prefix),
  );
}

// How fast a finding's keys were written, and when.
function pace({ writes, since, until }) {
  const seconds = Math.max(1, until - since);
  const [unit, length] = RATE_UNITS.find(([, each]) => writes * each >= 2 * seconds) ??
    ["day", 86400];
  const rate = `${count(Math.round((writes * length) / seconds))} per ${unit}`;
  return `${plural(writes, "write")} in ${duration(seconds)} (${rate}), between ${
    moment(since)
  } and ${moment(Math.ceil(until))}.`;
}

// Set flags, and commands in backticks, as code.
const withCode = (text) =>
  text.split(/(`[^`]+`|--[\w=-]+)/).map((
    words,
    at,
  ) => (at % 2 ? h("code", {}, words.replaceAll("`", "")) : words));

// A titled table. Each row is its name, followed by its figures.
function table(title, columns, rows, ...notes) {
  const head = h("tr", {}, columns.map((text) => h("th", { scope: "col" }, text)));
  const row = ([name, ...cells]) =>
    h("tr", {}, h("th", { scope: "row" }, name), cells.map((cell) => h("td", {}, cell)));
  return (rows.length > 0 || notes.length > 0) &&
    h(
      "section",
      { class: "largest" },
      h("h2", {}, title),
      notes.map((note) => h("p", {}, withCode(note))),
      rows.length > 0 && h("table", {}, h("thead", {}, head), h("tbody", {}, rows.map(row))),
    );
}

function growthView({ text, forecast, prefixes }) {
  const signed = (number, format) => (number < 0 ? "−" : "+") + format(Math.abs(number));
  const rows = prefixes.map(({ prefix, live, history, keys }) => [
    prefix || "all keys",
    signed(keys, count),
    signed(live, size),
    signed(history, size),
  ]);
  return table("What grew", ["Prefix", "Keys", "Live data", "History"], rows, text, forecast);
}

function owners(title, column, all) {
  const rows = all.slice(0, ROWS).map(({ name, prefix, objects, live, history }) => [
    h("span", { title: prefix }, name),
    count(objects),
    size(live),
    size(history),
  ]);
  return table(title, [column, "Objects", "Live data", "History"], rows);
}

function largest({ top_keys: keys }, { links }) {
  const rows = keys.map(({ key, size: bytes, revisions }) => [
    h("a", { class: "key", href: links.keys?.({ prefix: key, is_key: true }) }, key),
    count(revisions),
    size(bytes),
  ]);
  return table("The largest histories", ["Key", "Revisions", "Size"], rows);
}
