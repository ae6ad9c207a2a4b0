// Hidden values and Kubernetes objects. The server decodes and hides them (esker/objects), so that
// the console and eskerctl show the same.

import { call } from "./api.js";
import { fromBase64, startsWith, toBytes, visible } from "./bytes.js";
import { h } from "./dom.js";
import { plural } from "./format.js";

// Protobuf, encryption and CBOR.
const ENCODINGS = [toBytes("k8s\0"), toBytes("k8s:enc:"), Uint8Array.of(0xd9, 0xd9, 0xf7)];
const SUMMARIES = 4;
const lenient = new TextDecoder();
// A member accepts 2 MB in a request by default.
const REQUEST_CHARACTERS = 2e6;

// Any value may hold a secret, so all are hidden until the user asks. The choice lasts for the tab.
export const areValuesShown = () => sessionStorage.getItem("values") === "shown";

export const valuesButton = (changed) =>
  h("button", {
    type: "button",
    onclick: () => {
      sessionStorage.setItem("values", areValuesShown() ? "hidden" : "shown");
      changed();
    },
  }, areValuesShown() ? "Hide values" : "Show values");

function isObject(kv) {
  const bytes = fromBase64(kv.value);
  if (ENCODINGS.some((start) => startsWith(bytes, start))) return true;
  const text = lenient.decode(bytes);
  return text.includes('"kind"') && text.includes('"apiVersion"');
}

const objects = new WeakMap();

// Whether the page must ask the server before it shows any of this value.
export function needsServer(kv) {
  if (!areValuesShown()) return true;
  if (!objects.has(kv)) objects.set(kv, isObject(kv));
  return objects.get(kv);
}

const describe = async (kvs, reveal) =>
  (await call("maintenance/describe", {
    values: kvs.map(({ value = "" }) => value),
    reveal,
  }, { seconds: 60 })).description;

// {text} of one revision.
export const describeValue = async (kv, reveal) => (await describe([kv], reveal))[0];

// For revisions that are listed newest first, what changed from each one's successor in the list:
// {summary, changes: [[path, old, new]]}.
export async function describeChanges(kvs, reveal) {
  const found = [];
  while (found.length < kvs.length - 1) {
    let characters = 0;
    const batch = kvs.slice(found.length).filter(({ value = "" }, at) =>
      (characters += value.length) < REQUEST_CHARACTERS || at < 2
    );
    found.push(...(await describe(batch, reveal)));
  }
  return found;
}

const YAML_LINE = /^(\s*(?:- )*)(?:([^\s'"#][^\s]*|'[^']*'):(?= |$))?(.*)$/s;

export function highlightedYaml(text) {
  return text.split("\n").flatMap((line) => {
    const [, indent, name, rest] = YAML_LINE.exec(line);
    const literal = /^ ?(-?[\d.]+|true|false|null)$/.test(rest);
    return [
      indent,
      name && [h("span", { class: "name" }, name), ":"],
      literal ? h("span", { class: "number" }, rest) : rest,
      "\n",
    ];
  });
}

// The most frequent kinds of change among several.
export function overallView(comparisons) {
  const counts = new Map();
  for (const { summary } of comparisons) counts.set(summary, (counts.get(summary) ?? 0) + 1);
  if (counts.size === comparisons.length) return null;
  const frequent = [...counts].sort(([, one], [, other]) => other - one).slice(0, SUMMARIES);
  const lines = frequent.map(([summary, times]) =>
    h("li", {}, `${visible(summary)} `, h("small", {}, plural(times, "time")))
  );
  return h(
    "div",
    { class: "card overall" },
    h("small", {}, `In the last ${plural(comparisons.length, "update")}`),
    h("ul", {}, lines),
  );
}

// A summary, and below it the old and new value of each field that changed.
export function changesView({ summary, changes }) {
  const side = (kind, mark, value) =>
    value && h("div", { class: kind }, mark, visible(value, "\n"));
  const field = ([path, old, now]) =>
    h(
      "div",
      { class: "change" },
      h("b", {}, visible(path)),
      side("minus", "− ", old),
      side("plus", "+ ", now),
    );
  return [
    h("p", { class: "summary" }, visible(summary)),
    changes.length > 0 && h("div", { class: "diff fields" }, changes.map(field)),
  ];
}
