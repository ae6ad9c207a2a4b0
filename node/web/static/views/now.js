// The Now view: live events and leases.
//
// URL: #now/PREFIX

import { watch } from "../lib/api.js";
import {
  fromAddress,
  fromBase64,
  keyText,
  prefixEnd,
  textOf,
  toAddress,
  toBase64,
  toBytes,
  visible,
} from "../lib/bytes.js";
import { h, render } from "../lib/dom.js";
import { clock, count, duration, hex, plural, size } from "../lib/format.js";
import { folderOf } from "../lib/listing.js";
import { readLeases } from "../lib/leases.js";
import { needsServer, valuesButton } from "../lib/objects.js";
import { permissions } from "../lib/permissions.js";
import { kindOf } from "../lib/values.js";
import { address } from "./data.js";

const ROWS = 200;
const RATE_SECONDS = 5;
const LEASES_PAUSE = 5000;
const DRAW_PAUSE = 250;
const ZERO = new Uint8Array([0]);

export class NowView {
  constructor(root, path) {
    this.root = root;
    this.stream = h("section", { class: "stream", "aria-label": "Events" });
    this.side = h("section", { class: "side", "aria-label": "Leases" });
    root.append(this.stream, this.side);
    this.end = () => {};
    this.leases = null;
    this.timers = [
      setInterval(() => this.draw(), DRAW_PAUSE),
      setInterval(() => this.readLeases(), LEASES_PAUSE),
    ];
    this.go(path);
    this.readLeases();
  }

  close() {
    this.end();
    this.timers.forEach(clearInterval);
    this.closed = true;
  }

  get keys() {
    return {
      p: () => this.pause(),
      " ": () => this.pause(),
      "/": () => this.stream.querySelector("input").focus(),
    };
  }

  async go(path) {
    this.prefix = fromAddress(path);
    Object.assign(this, { events: [], recent: [], next: 0, paused: false, problem: "" });
    this.changed = true;
    let allowed;
    try {
      allowed = await permissions();
    } catch (error) {
      this.lost(error.message);
      return;
    }
    const [first] = allowed.readable();
    if (!allowed.mayPrefix("read", this.prefix) && !this.prefix.length && first) {
      location.replace(`#now/${toAddress(first.start)}`);
    } else if (!this.closed) this.follow();
  }

  // Watch from the revision after the last event, so that a pause misses nothing.
  follow() {
    this.end();
    const request = {
      key: toBase64(this.prefix.length ? this.prefix : ZERO),
      range_end: toBase64(prefixEnd(this.prefix)),
      ...(this.next && { start_revision: this.next }),
    };
    this.end = watch(request, (response) => this.seen(response), (reason) => this.lost(reason));
  }

  seen({ header, events = [] }) {
    const time = new Date();
    // While a watch catches up, the header's revision is ahead of the events delivered so far.
    this.next = events.length
      ? Number(events.at(-1).kv.mod_revision) + 1
      : this.next || Number(header.revision) + 1;
    this.problem = "";
    this.changed = true;
    if (!events.length) return;
    this.recent.push([time.getTime(), events.length]);
    for (const { type, kv } of events.slice(-ROWS)) {
      this.events.unshift({ time, type: type ?? "PUT", kv });
    }
    this.events.length = Math.min(this.events.length, ROWS);
  }

  // The watch has ended, because the member is stopping or the revision was compacted.
  lost(reason) {
    if (this.closed) return;
    this.problem = reason;
    this.changed = true;
    if (reason.includes("compacted")) this.next = 0;
    if (!reason.includes("permission")) {
      setTimeout(() => this.closed || this.paused || this.follow(), 1000);
    }
  }

  pause() {
    this.paused = !this.paused;
    this.changed = true;
    if (this.paused) this.end();
    else this.follow();
  }

  rate() {
    const since = Date.now() - RATE_SECONDS * 1000;
    while (this.recent.length && this.recent[0][0] < since) this.recent.shift();
    return this.recent.reduce((sum, [, number]) => sum + number, 0) / RATE_SECONDS;
  }

  draw() {
    const rate = this.paused ? "paused" : `${count(Math.round(this.rate() * 10) / 10)} per second`;
    if (!this.changed && rate === this.drawn) return;
    this.drawn = rate;
    this.changed = false;
    const filter = (event) => {
      event.preventDefault();
      location.hash = `#now/${toAddress(toBytes(event.target.elements.prefix.value))}`;
    };
    render(
      this.stream,
      h(
        "form",
        { class: "tools line", onsubmit: filter },
        h("input", {
          type: "search",
          name: "prefix",
          placeholder: "Key prefix",
          "aria-label": "Prefix",
          title: "Shortcut: /",
          value: textOf(this.prefix) ?? "",
          autocomplete: "off",
          spellcheck: "false",
        }),
        h("span", { class: "rate" }, rate),
        h("button", {
          type: "button",
          title: "Shortcut: p",
          "aria-pressed": String(this.paused),
          onclick: () => this.pause(),
        }, this.paused ? "Resume" : "Pause"),
        valuesButton(() => {
          this.changed = true;
          this.draw();
        }),
      ),
      this.problem && h("p", { class: "said bad" }, `Not receiving events: ${this.problem}.`),
      !this.events.length && !this.problem &&
        h("p", { class: "said" }, "No events yet. New writes will appear here."),
      h("ol", { class: "log" }, this.events.map(line)),
    );
  }

  async readLeases() {
    if (document.hidden || this.reading) return;
    this.reading = true;
    try {
      this.leases = await readLeases();
      this.trouble = "";
    } catch (error) {
      this.trouble = error.message;
    }
    this.reading = false;
    if (!this.closed) this.drawSide();
  }

  drawSide() {
    if (this.trouble) {
      render(
        this.side,
        h("p", { class: "said bad" }, `The leases cannot be read: ${this.trouble}.`),
      );
      return;
    }
    const { total, shown } = this.leases;
    render(
      this.side,
      h(
        "h2",
        {},
        "Leases",
        h(
          "small",
          {},
          total > shown.length
            ? ` the next ${shown.length} of ${count(total)} to expire`
            : ` ${count(total)}`,
        ),
      ),
      shown.length
        ? h("ul", { class: "leases" }, shown.map(lease))
        : h("p", { class: "empty" }, "There are no leases."),
    );
  }
}

// Events are too frequent to ask the server about each, so a hidden value is not previewed.
function preview(kv) {
  const bytes = fromBase64(kv.value);
  if (needsServer(kv)) return [kindOf(bytes), size(bytes.length)].filter(Boolean).join(", ");
  const text = textOf(bytes.subarray(0, 200)) ?? textOf(bytes.subarray(0, 197));
  return text === null
    ? plural(bytes.length, "byte")
    : visible(text.replace(/\s+/g, " ").slice(0, 160));
}

const keyAddress = (key, query) =>
  address(
    folderOf(key, new Uint8Array()) ? key.slice(0, key.lastIndexOf(47) + 1) : new Uint8Array(),
    { key, ...query },
  );

function line({ time, type, kv }) {
  const key = fromBase64(kv.key);
  const deleted = type === "DELETE";
  return h(
    "li",
    { class: deleted && "deleted" },
    h("time", {}, clock(time)),
    h("small", {}, count(kv.mod_revision)),
    h(
      "a",
      { class: "key", href: keyAddress(key, deleted ? { rev: kv.mod_revision - 1 } : {}) },
      keyText(key),
    ),
    h("span", { class: "said-value" }, deleted ? "deleted" : preview(kv)),
  );
}

function lease({ id, ttl, granted, keys }) {
  const width = `${Math.max(0, Math.min(100, (ttl / granted) * 100)).toFixed(0)}%`;
  return h(
    "li",
    { "data-id": id },
    h(
      "div",
      {},
      h("code", {}, hex(id)),
      h("span", { class: "track" }, h("span", { class: "fill", style: { width } })),
      h("b", {}, duration(ttl)),
      h("small", {}, ` of ${duration(granted)}`),
    ),
    keys.slice(0, 3).map((key) => h("a", { class: "key", href: keyAddress(key) }, keyText(key))),
    keys.length > 3 && h("small", {}, `and ${plural(keys.length - 3, "more key")}`),
    !keys.length && h("small", {}, "no keys"),
  );
}
