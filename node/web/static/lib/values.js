// Detects a value's type and renders it: JSON, text or binary. For Kubernetes, see objects.js.

import { textOf, visible } from "./bytes.js";
import { h } from "./dom.js";
import { size } from "./format.js";

const SHOWN = 64 << 10;
const KUBERNETES = [0x6b, 0x38, 0x73, 0x00];

// The first occurrence of each length-delimited field of a protobuf message, by field number.
function fieldsOf(bytes) {
  const found = {};
  let at = 0;
  const number = () => {
    let value = 0;
    let scale = 1;
    for (;;) {
      const byte = bytes[at++];
      if (byte === undefined) throw new RangeError("truncated message");
      value += (byte & 127) * scale;
      if (byte < 128) return value;
      scale *= 128;
    }
  };
  while (at < bytes.length) {
    const tag = number();
    const kind = tag % 8;
    if (kind === 0) number();
    else if (kind === 1) at += 8;
    else if (kind === 5) at += 4;
    else if (kind === 2) {
      const length = number();
      if (at + length > bytes.length) throw new RangeError("truncated message");
      found[Math.floor(tag / 8)] ??= bytes.subarray(at, at + length);
      at += length;
    } else throw new RangeError("not a protobuf message");
  }
  return found;
}

// The kind of a Kubernetes object, or null. In protobuf, field 1 of the envelope has it in field 2.
export function kindOf(bytes) {
  try {
    const protobuf = KUBERNETES.every((byte, at) => bytes[at] === byte);
    return visible(
      protobuf
        ? textOf(fieldsOf(fieldsOf(bytes.subarray(4))[1])[2])
        : JSON.parse(textOf(bytes)).kind,
    ) || null;
  } catch {
    return null;
  }
}

const JSON_TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g;
const DEPTH = 64;

// Pretty-print JSON, or throw if it is invalid. The result of JSON.parse is not used, because it
// rounds numbers, reorders numeric keys and drops duplicate keys.
function indented(text) {
  JSON.parse(text);
  let depth = 0;
  const newLine = (change) => {
    depth += change;
    if (depth > DEPTH) throw new RangeError("the value is nested too deeply");
    return `\n${"  ".repeat(depth)}`;
  };
  return text.replace(JSON_TOKENS, (token) => {
    if (token[0] === '"') return JSON.stringify(JSON.parse(token));
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    return token === ":" ? ": " : token.replace(/\s/g, "");
  });
}

// Returns {kind, text}. Binary values have no text, and JSON is pretty-printed.
export function read(bytes) {
  const text = textOf(bytes);
  if (text === null || text.includes("\0")) return { kind: "bytes" };
  if (/^\s*[[{]/.test(text) && bytes.length < 4 << 20) {
    try {
      return { kind: "JSON", text: indented(text) };
    } catch {
      // It only looks like JSON, or is nested too deeply.
    }
  }
  return { kind: "text", text };
}

const JSON_PARTS = /("(?:[^"\\]|\\.)*")(\s*:)?|(-?\d[\d.eE+-]*)|\b(true|false|null)\b/g;

function highlighted(text) {
  const parts = [];
  let last = 0;
  for (const found of text.matchAll(JSON_PARTS)) {
    const [whole, string, colon, number] = found;
    parts.push(text.slice(last, found.index));
    if (string) parts.push(h("span", { class: colon ? "name" : "text" }, string), colon);
    else parts.push(h("span", { class: number ? "number" : "word" }, whole));
    last = found.index + whole.length;
  }
  return [...parts, text.slice(last)];
}

function dump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = Array.from(bytes.subarray(at, at + 16));
    const codes = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const marks = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·"))
      .join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${codes.padEnd(48)} ${marks}`);
  }
  return lines.join("\n");
}

// Render a value. A long one is truncated unless `all` is true.
export function valueView(bytes, { all, showAll }) {
  const { kind, text } = read(bytes);
  const limit = text === undefined ? SHOWN / 8 : SHOWN;
  const length = text === undefined ? bytes.length : text.length;
  const cut = length > limit && !all;
  let body;
  if (text === undefined) body = dump(cut ? bytes.subarray(0, limit) : bytes);
  else {
    const part = visible(cut ? text.slice(0, limit) : text, "\n\t");
    body = kind === "JSON" && part.length <= SHOWN ? highlighted(part) : part;
  }
  return [
    h("pre", { class: text === undefined ? "value hex" : "value", tabindex: 0 }, body),
    cut &&
    h("p", { class: "cut" }, h("button", { onclick: showAll }, `Show all ${size(bytes.length)}`)),
  ];
}

// The lines used to diff two revisions of a value.
export function linesOf(bytes) {
  const { text } = read(bytes);
  return (text === undefined ? dump(bytes.subarray(0, SHOWN)) : text.slice(0, 4 * SHOWN)).split(
    "\n",
  );
}
