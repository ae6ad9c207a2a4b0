// One key: its value, or its history as diffs between revisions.

import { isRetryable, range, watch } from "../lib/api.js";
import { equal, fromBase64, keyText, textOf, toBase64, toBytes, visible } from "../lib/bytes.js";
import { diff } from "../lib/diff.js";
import { h, render } from "../lib/dom.js";
import { count, hex, size } from "../lib/format.js";
import {
  areValuesShown,
  changesView,
  describeChanges,
  describeValue,
  highlightedYaml,
  needsServer,
  overallView,
  valuesButton,
} from "../lib/objects.js";
import { source } from "../lib/source.js";
import { readTimes, writtenText } from "../lib/times.js";
import { kindOf, linesOf, read, valueView } from "../lib/values.js";
import { edit, remove } from "./editing.js";
import { undo } from "./undo.js";

const STEPS = 10;
const EDITED = 256 << 10;
const HIGHLIGHTED = 256 << 10;
const UNCHANGED = { summary: "the value did not change" };
const PAUSE = 1000;
// A textarea would alter these characters.
// deno-lint-ignore no-control-regex
const CHANGED = /[\0-\x08\x0b-\x1f]/;

export class Entry {
  // `changed()` is called after this view has deleted a key.
  constructor(root, changed) {
    this.root = root;
    this.changed = changed;
    this.key = null;
    this.times = { samples: [], problem: "" };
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
      else this.describe();
      this.show();
      return;
    }
    this.end();
    Object.assign(this, {
      key,
      rev,
      kv: undefined,
      problem: "",
      described: null,
      end: () => {},
    });
    render(
      this.root,
      h(
        "p",
        { class: "empty" },
        key ? "Loading the key" : "Select a key to see its value and history.",
      ),
    );
    if (key) this.load();
  }

  async load() {
    const { key, rev } = this;
    try {
      const response = await range(key, null, rev ? { revision: rev } : {});
      if (key !== this.key || rev !== this.rev) return;
      Object.assign(this, {
        kv: response.kvs?.[0] ?? null,
        steps: null,
        all: false,
        rest: false,
        problem: "",
        outdated: false,
      });
      if (!rev && source.kind !== "file") this.follow(Number(response.header.revision) + 1);
      if (this.tab === "history") this.older();
      else await this.describe();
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
    Object.assign(this, {
      kv: null,
      problem: `Cannot read this key: ${reason}.`,
      end: () => clearTimeout(timer),
    });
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
    const close = watch(
      { key: toBase64(this.key), start_revision: revision },
      changed,
      (reason) => this.fail(reason, true),
    );
    this.end = () => {
      clearTimeout(timer);
      close();
    };
  }

  // Walk back one revision at a time, because the API has no way to list a key's history.
  async older() {
    const { key, kv } = this;
    if (!kv || this.reading === kv) return;
    this.reading = kv;
    this.steps ??= [{ kv, before: null }];
    const times = readTimes().then((found) => (this.times = found));
    try {
      for (let number = 0; number < STEPS; number++) {
        const last = this.steps.at(-1);
        if (last.kv.version === "1") break;
        const response = await range(key, null, { revision: Number(last.kv.mod_revision) - 1 });
        if (kv !== this.kv) return;
        last.before = response.kvs[0];
        this.steps.push({ kv: response.kvs[0], before: null });
      }
      this.rest = this.steps.at(-1).kv.version !== "1";
    } catch (error) {
      if (kv !== this.kv) return;
      this.rest = false;
      const compacted = error.message.includes("compacted");
      this.steps.at(-1).gone = compacted ? "Earlier revisions have been compacted." : error.message;
    }
    await Promise.all([times, this.describe()]);
    if (this.reading === kv) this.reading = null;
    this.show();
  }

  // Have the server decode the values that this tab shows. The result is dropped if the key or the
  // user's choice to see values has changed meanwhile.
  async describe() {
    const { kv, steps } = this;
    const reveal = areValuesShown();
    const current = () => kv === this.kv && reveal === areValuesShown();
    const lacking = this.tab === "history"
      ? (steps ?? []).filter((step) => step.before && !step.changes && isComparedByServer(step))
      : [];
    try {
      if (lacking.length) {
        const first = steps.indexOf(lacking[0]);
        const span = steps.slice(first, steps.indexOf(lacking.at(-1)) + 1);
        const found = await describeChanges(
          [span[0].kv, ...span.map(({ before }) => before)],
          reveal,
        );
        if (current()) span.forEach((step, at) => (step.changes = found[at]));
      } else if (this.tab !== "history" && kv && needsServer(kv) && this.described?.kv !== kv) {
        const found = await describeValue(kv, reveal);
        if (current()) this.described = { kv, ...found };
      }
      this.undecoded = "";
    } catch (error) {
      if (current()) this.undecoded = `Cannot decode this value: ${error.message}.`;
    }
    this.show();
  }

  describeAgain() {
    this.described = null;
    for (const step of this.steps ?? []) step.changes = null;
    this.show();
    this.describe();
  }

  flip() {
    if (this.key) {
      location.hash = this.view.link({ tab: this.tab === "history" ? null : "history" });
    }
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

  // A button that puts this key back to revision `rev`, if the user may write it.
  undoButton(text, rev) {
    const onclick = async () => {
      if (!(await undo({ key: this.key, exact: true, rev }))) return;
      if (this.rev) location.hash = this.view.link({ rev: 0 });
      else this.load();
    };
    return this.view.permissions?.mayKey("write", this.key) && h("button", { onclick }, text);
  }

  show() {
    if (!this.key || this.kv === undefined) return;
    const back = h(
      "p",
      { class: "back" },
      h("a", { href: this.view.link({ key: null, tab: null }) }, "← Keys"),
    );
    const name = h("h1", {}, keyText(this.key));
    const old = this.rev ? ` at revision ${count(this.rev)}` : "";
    if (!this.kv) {
      render(
        this.root,
        back,
        name,
        h(
          "p",
          { class: this.problem ? "facts said bad" : "facts" },
          this.problem || `This key does not exist${old}.`,
        ),
      );
      return;
    }
    const outdated = this.outdated &&
      h(
        "p",
        { class: "facts" },
        "This key has changed. ",
        h("button", { onclick: () => this.load() }, "Reload"),
      );
    render(
      this.root,
      back,
      name,
      outdated,
      this.facts(),
      this.acts(),
      this.tab === "history" ? this.history() : this.value(),
    );
  }

  facts() {
    const { kv } = this;
    const bytes = fromBase64(kv.value);
    const fact = (name, value) => h("span", {}, `${name} `, h("b", {}, value));
    return h(
      "p",
      { class: "facts" },
      h(
        "b",
        {},
        `${(needsServer(kv) && kindOf(bytes)) || read(bytes).kind}, ${size(bytes.length)}`,
      ),
      fact("changed at", count(kv.mod_revision)),
      fact("created at", count(kv.create_revision)),
      fact("version", count(kv.version)),
      kv.lease && fact("lease", hex(kv.lease)),
    );
  }

  acts() {
    const choice = (text, tab) =>
      h("button", {
        "aria-pressed": String((this.tab ?? null) === tab),
        onclick: () => (location.hash = this.view.link({ tab })),
      }, text);
    const mayDelete = !this.rev && this.view.permissions?.mayKey("write", this.key);
    return h(
      "div",
      { class: "acts" },
      h(
        "div",
        { class: "chosen", role: "group", title: "Shortcut: h" },
        choice("Value", null),
        choice("History", "history"),
      ),
      h("span", { class: "spring" }),
      valuesButton(() => this.describeAgain()),
      this.editable && h("button", { onclick: () => this.edit(), title: "Shortcut: e" }, "Edit"),
      this.rev > 0 && this.undoButton("Undo this key to here", this.rev),
      mayDelete && h("button", { onclick: () => this.delete() }, "Delete"),
    );
  }

  decoding() {
    return h("p", { class: this.undecoded ? "said bad" : "empty" }, this.undecoded || "Decoding");
  }

  value() {
    const showAll = () => {
      this.all = true;
      this.show();
    };
    if (needsServer(this.kv)) {
      // While a new revision is being decoded, the previous one stays, so the page does not
      // flicker.
      if (!this.described || this.undecoded) return this.decoding();
      const text = visible(this.described.text.trimEnd(), "\n\t");
      if (!text.startsWith("apiVersion:")) {
        return valueView(toBytes(text), { all: this.all, showAll });
      }
      return h(
        "pre",
        { class: "value", tabindex: 0 },
        text.length < HIGHLIGHTED ? highlightedYaml(text) : text,
      );
    }
    return valueView(fromBase64(this.kv.value), { all: this.all, showAll });
  }

  history() {
    if (!this.steps) return h("p", { class: "empty" }, "Loading the history");
    const more = this.rest && this.reading !== this.kv;
    const compared = this.steps.filter(({ before }) => before).map((
      { kv, before, changes },
    ) => (kv.value === before.value ? UNCHANGED : changes));
    return [
      this.times.problem && h("p", { class: "said bad" }, this.times.problem),
      compared.every(Boolean) && overallView(compared),
      h("ol", { class: "steps" }, this.steps.map((step, at) => this.step(step, at))),
      more && h("button", { onclick: () => this.older() }, "Earlier revisions"),
    ];
  }

  step({ kv, before, gone, changes }, at) {
    const title = h(
      "h3",
      {},
      h(
        "a",
        { href: this.view.link({ rev: at ? kv.mod_revision : this.rev, tab: null }) },
        `Revision ${count(kv.mod_revision)}`,
      ),
      h(
        "small",
        {},
        [
          `version ${count(kv.version)}`,
          size(fromBase64(kv.value).length),
          writtenText(this.times.samples, kv.mod_revision),
        ].filter(Boolean).join(", "),
      ),
      at > 0 && this.undoButton("Undo to here", kv.mod_revision),
    );
    if (before && isComparedByServer({ kv, before })) {
      return h("li", {}, title, changes ? changesView(changes) : this.decoding());
    }
    if (before) return h("li", {}, title, difference(before, kv));
    if (gone) return h("li", {}, title, h("small", {}, gone));
    return h("li", {}, title, kv.version === "1" && h("small", {}, "The key was created."));
  }
}

const isComparedByServer = ({ kv, before }) =>
  kv.value !== before.value && (needsServer(kv) || needsServer(before));

function difference(before, after) {
  if (before.value === after.value) return h("small", {}, "The same value was written again.");
  const steps = diff(linesOf(fromBase64(before.value)), linesOf(fromBase64(after.value)));
  const marks = { plus: "+ ", minus: "− ", same: "  ", gap: "" };
  return h(
    "div",
    { class: "diff" },
    steps.map(({ kind, line }) => h("div", { class: kind }, marks[kind], line)),
  );
}
