// The dialog that puts a key, or the keys under a prefix, back to a revision.

import { call, job } from "../lib/api.js";
import { fromBase64, keyText, prefixEnd, textOf, toBase64 } from "../lib/bytes.js";
import { confirm, tell } from "../lib/dialog.js";
import { h, render } from "../lib/dom.js";
import { count, plural } from "../lib/format.js";

// The equivalent command, with the key quoted for bash.
function command({ key, exact, rev }) {
  const text = textOf(key) ?? "";
  const escaped = [...key].map((
    byte,
  ) => (byte < 32 || byte > 126 || byte === 39 || byte === 92
    ? `\\x${byte.toString(16).padStart(2, "0")}`
    : String.fromCharCode(byte))
  );
  const argument = /^[\w/.:-]+$/.test(text) ? text : `$'${escaped.join("")}'`;
  return `eskerctl undo ${key.length ? argument : "--all"}${exact ? " --exact" : ""} --to ${rev}`;
}

function listed(title, group) {
  const names = group.keys.map((key) => h("li", { class: "mono" }, keyText(fromBase64(key))));
  const more = group.count - names.length;
  return [
    h("h3", {}, title(plural(group.count, "key"))),
    h("ul", {}, names, more > 0 && h("li", {}, `and ${count(more)} more`)),
  ];
}

const skips = (verb, groups) =>
  groups.map((group) => listed((keys) => `${verb} ${keys}: ${group.text}`, group));

function preview(scope, { actions, skipped, held, transactions }) {
  const hint = (names, text) =>
    skipped.some(({ name }) => names.includes(name)) && h("p", {}, text);
  return [
    actions.map((group) =>
      listed((keys) => `${group.name[0]}${group.text.slice(1)} ${keys}`, group)
    ),
    skips("Skip", skipped),
    hint(["EXPIRED"], `To restore keys without their lease, run: ${command(scope)} --drop-leases`),
    hint(["LEASED", "HELD"], `If these are not locks, run: ${command(scope)} --leased-keys`),
    held > 0 &&
    h(
      "p",
      {},
      `This changes ${plural(held, "key")} with a live lease, which a client may be using.`,
    ),
    transactions > 1 &&
    h("p", {}, `This takes ${transactions} transactions, so clients will see it partly done.`),
  ];
}

// `scope` is {key, exact, rev}: a prefix as bytes or, with `exact`, one key. Resolves to true once
// the keys have been put back.
export async function undo(scope) {
  const title = `Undo to revision ${count(scope.rev)}`;
  const explain = (text, fields) =>
    confirm({ title, text, fields, action: "OK", work: () => {} }).then(() => false);
  const request = {
    key: toBase64(scope.key.length ? scope.key : new Uint8Array([0])),
    range_end: scope.exact ? "" : toBase64(prefixEnd(scope.key)),
    revision: scope.rev,
  };
  let plan;
  try {
    plan = await job("undo", request);
  } catch ({ message }) {
    const advice = message.includes("compacted")
      ? `. If you have a backup, run: ${command(scope)} --backup DESTINATION`
      : `. Run: ${command(scope)}`;
    return explain(`Cannot undo: ${message}${advice}`);
  }
  const body = h("div", { class: "undo" }, preview(scope, plan));
  if (!plan.changes && plan.skipped.length) {
    return explain("The console leaves these keys alone.", [body]);
  }
  if (!plan.changes) {
    tell(`Nothing to undo: there is no difference since revision ${count(scope.rev)}.`);
    return false;
  }
  let before;
  const apply = async () => {
    before ??= (await call("kv/range", { key: request.key, count_only: true })).header.revision;
    const { done, skipped } = await job("undo", { ...request, previewed: plan.previewed });
    const result = `Put back ${count(done)} of ${plural(plan.changes, "key")}.`;
    render(
      body,
      h("p", {}, `${result} To revert this, undo to revision ${count(before)}.`),
      skips("Skipped", skipped),
    );
  };
  const text = scope.exact
    ? keyText(scope.key)
    : scope.key.length
    ? `The keys under ${keyText(scope.key)}`
    : "All keys";
  return confirm({
    title,
    text,
    action: "Undo",
    danger: true,
    fields: [body],
    work: apply,
    last: "Close",
  });
}
