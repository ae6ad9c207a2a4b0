// One key: its value, or its history as diffs between revisions.

import { isRetryable, range, watch } from "../lib/api.js";
import { equal, fromBase64, keyText, textOf, toBase64 } from "../lib/bytes.js";
import { diff } from "../lib/diff.js";
import { h, render } from "../lib/dom.js";
import { count, hex, size } from "../lib/format.js";
import { linesOf, read, valueView } from "../lib/values.js";
import { edit, remove } from "./editing.js";

const STEPS = 10;
const EDITED = 256 << 10;
const PAUSE = 1000;
// A textarea would alter these characters.
const CHANGED = /[\0-\x08\x0b-\x1f]/;

export class Entry {
  // `changed()` is called after this view has deleted a key.
  constructor(root, changed) {
    this.root = root;
    this.changed = changed;
    this.key = null;
    this.end = () => {};
  }

  close() {
    this.end();
    this.key = null;
  }

  // Show `key` at revision `rev` (0 for the latest). `view` builds the links.
  go(key, rev, tab, view) {
    this.view = view;
    this.tab = tab;
    const same = key && this.key && equal(key, this.key) && rev === this.rev;
    if (same && this.kv !== undefined && !this.outdated) {
      if (tab === "history" && !this.steps) this.older();
      this.show();
      return;
    }
    this.end();
    Object.assign(this, { key, rev, kv: undefined, problem: "", end: () => {} });
    render(this.root, h("p", { class: "empty" }, key ? "Loading the key" : "Select a key to see its value and history."));
    if (key) this.load();
  }

  async load() {
    const { key, rev } = this;
    try {
      const response = await range(key, null, rev ? { revision: rev } : {});
      if (key !== this.key || rev !== this.rev) return;
      Object.assign(this, { kv: response.kvs?.[0] ?? null, steps: null, all: false, rest: false, problem: "", outdated: false });
      if (!rev) this.follow(Number(response.header.revision) + 1);
      if (this.tab === "history") this.older();
    } catch (error) {
      if (key !== this.key || rev !== this.rev) return;
      this.fail(error.message, isRetryable(error));
    }
    this.show();
  }

  // Replace the value, which may no longer be current, with the reason.
  fail(reason, retry) {
    this.end();
    const timer = retry && setTimeout(() => this.load(), PAUSE);
    Object.assign(this, { kv: null, problem: `Cannot read this key: ${reason}.`, end: () => clearTimeout(timer) });
    this.show();
  }

  // Reload the key when it changes, at most once a second. An open history is only marked outdated.
  follow(revision) {
    this.end();
    let timer = 0;
    const changed = ({ events }) => {
      if (!events) return;
      if (this.tab === "history") {
        this.outdated = true;
        this.show();
      } else timer ||= setTimeout(() => this.load(), PAUSE);
    };
    const close = watch({ key: toBase64(this.key), start_revision: revision }, changed, (reason) => this.fail(reason, true));
    this.end = () => {
      clearTimeout(timer);
      close();
    };
  }

  // Walk back one revision at a time, because the API has no way to list a key's history.
  async older() {
    const { key, kv } = this;
    if (!kv || this.reading) return;
    this.reading = true;
    this.steps ??= [{ kv, before: null }];
    try {
      for (let number = 0; number < STEPS; number++) {
        const last = this.steps.at(-1);
        if (last.kv.version === "1") break;
        const response = await range(key, null, { revision: Number(last.kv.mod_revision) - 1 });
        if (kv !== this.kv) break;
        last.before = response.kvs[0];
        this.steps.push({ kv: response.kvs[0], before: null });
      }
      this.rest = kv === this.kv && this.steps.at(-1).kv.version !== "1";
    } catch (error) {
      this.rest = false;
      const compacted = error.message.includes("compacted");
      if (kv === this.kv) this.steps.at(-1).gone = compacted ? "Earlier revisions have been compacted." : error.message;
    }
    this.reading = false;
    this.show();
  }

  flip() {
    if (this.key) location.hash = this.view.link({ tab: this.tab === "history" ? null : "history" });
  }

  get editable() {
    const allowed = this.kv && !this.rev && this.view.permissions?.mayKey("write", this.key);
    const bytes = allowed && fromBase64(this.kv.value);
    const text = allowed && bytes.length <= EDITED ? textOf(bytes) : null;
    return text !== null && !CHANGED.test(text);
  }

  async edit() {
    if (this.editable) await edit({ kv: this.kv });
  }

  async delete() {
    if (await remove(this.kv)) this.changed();
  }

  show() {
    if (!this.key || this.kv === undefined) return;
    const back = h("p", { class: "back" }, h("a", { href: this.view.link({ key: null, tab: null }) }, "← Keys"));
    const name = h("h1", {}, keyText(this.key));
    const old = this.rev ? ` at revision ${count(this.rev)}` : "";
    if (!this.kv) {
      render(this.root, back, name, h("p", { class: this.problem ? "facts said bad" : "facts" }, this.problem || `This key does not exist${old}.`));
      return;
    }
    const outdated = this.outdated && h("p", { class: "facts" }, "This key has changed. ", h("button", { onclick: () => this.load() }, "Reload"));
    render(this.root, back, name, outdated, this.facts(), this.acts(), this.tab === "history" ? this.history() : this.value());
  }

  facts() {
    const { kv } = this;
    const bytes = fromBase64(kv.value);
    const fact = (name, value) => h("span", {}, `${name} `, h("b", {}, value));
    return h(
      "p",
      { class: "facts" },
      h("b", {}, `${read(bytes).kind}, ${size(bytes.length)}`),
      fact("changed at", count(kv.mod_revision)),
      fact("created at", count(kv.create_revision)),
      fact("version", count(kv.version)),
      kv.lease && fact("lease", hex(kv.lease)),
    );
  }

  acts() {
    const choice = (text, tab) =>
      h("button", { "aria-pressed": String((this.tab ?? null) === tab), onclick: () => (location.hash = this.view.link({ tab })) }, text);
    const mayDelete = !this.rev && this.view.permissions?.mayKey("write", this.key);
    return h(
      "div",
      { class: "acts" },
      h("div", { class: "chosen", role: "group", title: "Shortcut: h" }, choice("Value", null), choice("History", "history")),
      h("span", { class: "spring" }),
      this.editable && h("button", { onclick: () => this.edit(), title: "Shortcut: e" }, "Edit"),
      mayDelete && h("button", { onclick: () => this.delete() }, "Delete"),
    );
  }

  value() {
    const showAll = () => {
      this.all = true;
      this.show();
    };
    return valueView(fromBase64(this.kv.value), { all: this.all, showAll });
  }

  history() {
    if (!this.steps) return h("p", { class: "empty" }, "Loading the history");
    const more = this.rest && !this.reading;
    return [
      h("ol", { class: "steps" }, this.steps.map((step, at) => this.step(step, at))),
      more && h("button", { onclick: () => this.older() }, "Earlier revisions"),
    ];
  }

  step({ kv, before, gone }, at) {
    const title = h(
      "h3",
      {},
      h("a", { href: this.view.link({ rev: at ? kv.mod_revision : this.rev, tab: null }) }, `Revision ${count(kv.mod_revision)}`),
      h("small", {}, `version ${count(kv.version)}, ${size(fromBase64(kv.value).length)}`),
    );
    if (before) return h("li", {}, title, difference(before, kv));
    if (gone) return h("li", {}, title, h("small", {}, gone));
    return h("li", {}, title, kv.version === "1" && h("small", {}, "The key was created."));
  }
}

function difference(before, after) {
  if (before.value === after.value) return h("small", {}, "The same value was written again.");
  const steps = diff(linesOf(fromBase64(before.value)), linesOf(fromBase64(after.value)));
  const marks = { plus: "+ ", minus: "− ", same: "  ", gap: "" };
  return h("div", { class: "diff" }, steps.map(({ kind, line }) => h("div", { class: kind }, marks[kind], line)));
}
