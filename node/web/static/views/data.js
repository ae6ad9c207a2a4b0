// The Data view: keys as folders, with the selected key on the right (`views/entry.js`).
//
// URL: #data/PREFIX?key=KEY&rev=REVISION&tab=history&find=TEXT

import { debugVars, login } from "../lib/api.js";
import { equal, fromAddress, keyText, startsWith, toAddress, visible } from "../lib/bytes.js";
import { cluster, observe, observeRecovery } from "../lib/cluster.js";
import { h, render } from "../lib/dom.js";
import { count, hex, plural } from "../lib/format.js";
import { countFolders, folderOf, list, search } from "../lib/listing.js";
import { permissions } from "../lib/permissions.js";
import { source } from "../lib/source.js";
import { readTimes, writtenText } from "../lib/times.js";
import { edit } from "./editing.js";
import { Entry } from "./entry.js";
import { undo } from "./undo.js";

export function address(prefix, query = {}) {
  const parts = Object.entries(query)
    .filter(([, value]) => value)
    .map(([name, value]) =>
      `${name}=${value instanceof Uint8Array ? toAddress(value) : encodeURIComponent(value)}`
    );
  return `#data/${toAddress(prefix)}${parts.length ? `?${parts.join("&")}` : ""}`;
}

export class DataView {
  constructor(root, path, query) {
    this.root = root;
    this.browser = h("section", { class: "browser", "aria-label": "Keys" });
    this.panel = h("section", { class: "entry", "aria-label": "Key" });
    root.append(this.browser, this.panel);
    this.entry = new Entry(this.panel, () => this.load());
    this.rows = null;
    this.oldest = 1;
    this.end = observe(() => this.show());
    this.endRecovery = observeRecovery(() => this.problem && this.load());
    this.go(path, query);
  }

  close() {
    this.end();
    this.endRecovery();
    this.loading?.abort();
    this.entry.close();
    this.root.classList.remove("reading");
  }

  get keys() {
    const links = [...this.browser.querySelectorAll(".rows a")];
    const at = links.indexOf(document.activeElement);
    const move = (step) => () => links[Math.max(0, Math.min(links.length - 1, at + step))]?.focus();
    const up = () => this.browser.querySelector(".crumbs a:last-of-type")?.click();
    return {
      "/": () => this.browser.querySelector("input[type=search]").focus(),
      ArrowDown: move(1),
      ArrowUp: move(-1),
      j: move(1),
      k: move(-1),
      Backspace: up,
      u: up,
      r: () => this.load(),
      h: () => this.entry.flip(),
      e: () => this.entry.edit(),
    };
  }

  // This view's URL with some parameters changed.
  link(changes, prefix = this.prefix) {
    return address(prefix, {
      find: this.find,
      rev: this.rev,
      key: this.key,
      tab: this.tab,
      ...changes,
    });
  }

  go(path, query) {
    const prefix = fromAddress(path);
    // URLSearchParams decodes the key as UTF-8, which would corrupt binary keys.
    const raw = /[?&]key=([^&]*)/.exec(location.hash)?.[1];
    const key = raw === undefined ? null : fromAddress(raw);
    const rev = Math.max(0, Math.floor(Number(query.get("rev"))) || 0);
    const find = query.get("find") ?? "";
    const same = this.rows && equal(prefix, this.prefix) && rev === this.rev && find === this.find;
    Object.assign(this, { prefix, key, rev, find, tab: query.get("tab") });
    this.root.classList.toggle("reading", key !== null);
    if (same) this.show();
    else this.load();
    this.entry.go(key, rev, this.tab, this);
  }

  // Reload the list, or load its next page.
  async load(more = false) {
    this.loading?.abort();
    const { signal } = (this.loading = new AbortController());
    const { prefix, rev, find } = this;
    const start = more ? this.next : prefix;
    if (!more) Object.assign(this, { rows: null, next: null, seen: 0, listedAt: 0, written: "" });
    this.problem = "";
    this.busy = true;
    this.show();
    try {
      this.permissions = await permissions();
      if (!this.permissions.mayPrefix("read", prefix)) {
        this.rows = this.permitted();
        return;
      }
      if (rev && !more) {
        const { samples, problem } = await readTimes();
        if (signal.aborted) return;
        const time = writtenText(samples, rev);
        this.written = problem || (time && `Written ${time}.`);
      }
      const progress = (seen) => {
        this.reading = seen;
        this.show();
      };
      const found = find
        ? await search(prefix, find, { start, rev, signal, progress })
        : await list(prefix, { start, rev, signal });
      this.rows = [...(this.rows ?? []), ...found.rows];
      this.next = found.next;
      this.listedAt ||= found.revision;
      this.seen += found.seen ?? 0;
      this.reading = 0;
      this.busy = false;
      this.show();
      if (!rev && !find) await countFolders(this.rows, signal);
    } catch (error) {
      if (signal.aborted) return;
      this.problem = error.message;
    } finally {
      if (!signal.aborted) {
        this.busy = false;
        this.show();
      }
    }
  }

  // The ranges that the user may read, as rows.
  permitted() {
    return this.permissions
      .readable()
      .filter(({ start }) => startsWith(start, this.prefix))
      .map(({ start, single }) => (single ? { key: start } : { folder: start }));
  }

  show() {
    render(this.browser, this.tools(), this.list());
  }

  tools() {
    const newer = (event) => this.travel(Number(event.target.value));
    const newest = cluster.revision || 1;
    const mayWrite = !this.rev && source.kind !== "file" &&
      (!this.permissions || this.permissions.all ||
        this.permissions.ranges.some(({ actions }) => actions.includes("write")));
    return h(
      "div",
      { class: "tools" },
      h("div", { class: "crumbs" }, this.crumbs()),
      h(
        "form",
        { class: "line", onsubmit: (event) => this.searched(event) },
        h("input", {
          type: "search",
          name: "find",
          placeholder: "Find keys here",
          "aria-label": "Find keys under this prefix",
          title: "Shortcut: /",
          value: this.find,
          autocomplete: "off",
          spellcheck: "false",
          onsearch: (event) => event.target.value || !this.find || this.searched(event),
        }),
        mayWrite && h("button", { type: "button", onclick: () => this.create() }, "New key"),
      ),
      h(
        "div",
        { class: `past ${this.rev ? "back" : ""}` },
        h(
          "label",
          { for: "revision" },
          this.rev
            ? "The store at revision"
            : source.kind === "file"
            ? "Last revision"
            : "Now, revision",
        ),
        h("input", {
          id: "revision",
          type: "number",
          min: 1,
          max: newest,
          value: String(this.rev || newest),
          onchange: newer,
        }),
        h("input", {
          type: "range",
          "aria-label": "Revision",
          min: Math.min(this.oldest, newest),
          max: newest,
          value: String(this.rev || newest),
          onpointerdown: () => this.findOldest(),
          onchange: newer,
        }),
        this.written && h("span", {}, this.written),
        this.rev
          ? h(
            "a",
            { href: this.link({ rev: 0 }) },
            source.kind === "file" ? "Back to the last" : "Back to now",
          )
          : null,
        this.rev > 0 && this.permissions?.mayPrefix("write", this.prefix) &&
          h("button", { onclick: () => this.undo() }, "Undo this prefix to here"),
        !this.rev && this.listedAt > 0 && this.listedAt < cluster.revision &&
          h("span", {}, `Listed at revision ${count(this.listedAt)}. `, this.reloadButton()),
      ),
    );
  }

  reloadButton() {
    return h("button", { title: "Shortcut: r", onclick: () => this.load() }, "Reload");
  }

  // The slider starts at the last compaction.
  async findOldest() {
    try {
      this.oldest = Math.max(1, (await debugVars())["mvcc.compact_revision"] ?? 1);
    } catch (error) {
      this.problem = error.message;
    }
    this.show();
  }

  travel(rev) {
    location.hash = this.link({ rev: rev >= cluster.revision || rev < 1 ? 0 : rev });
  }

  searched(event) {
    event.preventDefault();
    const text = this.browser.querySelector("input[type=search]").value;
    location.hash = this.link({ find: text, key: null, tab: null });
  }

  async create() {
    const key = await edit({ start: this.prefix });
    if (key) {
      location.hash = address(this.prefix, { key });
      this.load();
    }
  }

  async undo() {
    if (await undo({ key: this.prefix, rev: this.rev })) location.hash = this.link({ rev: 0 });
  }

  crumbs() {
    const parts = [h("a", { href: address(new Uint8Array(), { rev: this.rev }) }, "all keys")];
    let done = new Uint8Array();
    while (done.length < this.prefix.length) {
      const folder = folderOf(this.prefix, done) ?? this.prefix;
      const text = keyText(folder.subarray(done.length));
      const here = folder.length === this.prefix.length;
      parts.push(
        " ",
        here ? h("span", {}, text) : h("a", { href: address(folder, { rev: this.rev }) }, text),
      );
      done = folder;
    }
    return parts;
  }

  list() {
    const said = (text) => h("li", { class: "said" }, text);
    const rows = (this.rows ?? []).map((row) => h("li", {}, this.row(row)));
    if (this.problem) {
      rows.unshift(
        h(
          "li",
          { class: "said bad" },
          `Cannot update this list: ${this.problem}. `,
          this.reloadButton(),
        ),
      );
    } else if (this.reading) rows.push(said(`${count(this.reading)} keys searched`));
    else if (this.rows && !this.busy && !rows.length) {
      rows.push(said(
        this.find
          ? `No key here contains “${visible(this.find)}”.`
          : login.name && !this.permissions.all
          ? "You do not have permission to read any keys here."
          : "There are no keys here.",
      ));
    }
    if (this.next && !this.busy) {
      const text = this.find ? `Continue searching (${plural(this.seen, "key")} so far)` : "More";
      rows.push(h("li", {}, h("button", { class: "more", onclick: () => this.load(true) }, text)));
    }
    return h("ul", { class: "rows", "aria-busy": this.busy && "true" }, rows);
  }

  row({ folder, key, kv, count: keys }) {
    if (folder) {
      return h(
        "a",
        { class: "folder", href: address(folder, { rev: this.rev }) },
        h(
          "span",
          { class: "key" },
          keyText(folder.subarray(this.prefix.length)) || keyText(folder),
        ),
        keys !== undefined && h("small", {}, count(keys)),
      );
    }
    const chosen = this.key && equal(key, this.key);
    const lease = kv?.lease ? h("small", { title: `Lease ${hex(kv.lease)}` }, "lease") : null;
    return h(
      "a",
      { href: this.link({ key }), "aria-current": chosen && "true" },
      h("span", { class: "key" }, keyText(key.subarray(this.prefix.length)) || keyText(key)),
      lease,
      kv && h("small", { title: "Revision of the last change" }, count(kv.mod_revision)),
    );
  }
}
