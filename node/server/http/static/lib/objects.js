// Kubernetes objects and secrets. The page only suspects them. The server decodes and hides them
// (esker/objects), so that the console and eskerctl show the same.

import { call } from "./api.js";
import { fromBase64, keyText, startsWith, toBytes, visible } from "./bytes.js";
import { h } from "./dom.js";
import { plural } from "./format.js";

const PROTOBUF = toBytes("k8s\0");
const ENCRYPTED = toBytes("k8s:enc:");
const SUMMARIES = 4;
const lenient = new TextDecoder();
// A member accepts 2 MB in a request by default.
const REQUEST_CHARACTERS = 2e6;

// This must match at least what esker/objects/secrets.py hides. An escape could spell any word.
const SUSPECTS = [
  /pass|pwd|secret|token|credential|(api|private|access|signing|encryption)[-_ ]?key/iu,
  /:\/\/[^\s/@]{1,400}@/u,
  /\\u00[2-7]/iu,
];

function needs(kv) {
  const bytes = fromBase64(kv.value);
  if (startsWith(bytes, PROTOBUF) || startsWith(bytes, ENCRYPTED)) return true;
  const text = lenient.decode(bytes);
  const has = (...words) => words.every((word) => text.includes(word));
  const both = `${keyText(fromBase64(kv.key))} ${text}`;
  return SUSPECTS.some((pattern) => pattern.test(both)) || has('"kind"', '"apiVersion"') ||
    has("auth", '"key"');
}

const verdicts = new WeakMap();

// Whether the page must ask the server before it shows any of this value.
export function needsServer(kv) {
  if (!verdicts.has(kv)) verdicts.set(kv, needs(kv));
  return verdicts.get(kv);
}

const describe = async (kvs, reveal) =>
  (await call("maintenance/describe", {
    key: kvs[0].key,
    values: kvs.map(({ value = "" }) => value),
    reveal,
  }, { seconds: 60 })).description;

// {secret, plain, text} of one revision.
export const describeValue = async (kv, reveal) => (await describe([kv], reveal))[0];

// For revisions that are listed newest first, what changed from each one's successor in the list:
// {secret, plain, summary, changes: [[path, old, new]]}.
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
