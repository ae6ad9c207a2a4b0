// The use of space in the database: one bar, the causes in words, and a map of the prefixes.
//
// Address: #space/PREFIX

import { call, debugVars } from "../lib/api.js";
import { fromAddress, textOf, toAddress, toBase64, toBytes } from "../lib/bytes.js";
import { cluster, observe, observeRecovery, refresh } from "../lib/cluster.js";
import { confirm, field, run } from "../lib/dialog.js";
import { h, render } from "../lib/dom.js";
import { count, duration, percent, plural, size } from "../lib/format.js";
import { compact, defragment, disarm, recover } from "../lib/mending.js";
import { tiles } from "../lib/treemap.js";
import { address } from "./data.js";

const PARTS = [
  ["live", "live data", "the newest value of each key"],
  ["history", "history", "older values of these keys"],
  ["deleted", "deleted keys", "all values of keys that are gone"],
  ["overhead", "overhead", "pages that are not full, and tables"],
  ["unknown", "not analysed yet", "the parts are known after the next analysis"],
  ["free", "free pages", "used again before the file grows"],
];
const MB = 1e6;
// A report is outdated when the data in use have changed by this share, and by more than one MB.
const OUTDATED = 0.1;
const SAMPLES_PAUSE = 60000;
// The heading and the margin of a tile that has tiles inside, in pixels.
const HEAD = 28;
const EDGE = 5;

export class SpaceView {
  constructor(root, path) {
    this.root = root;
    this.samples = [];
    this.loading = 0;
    this.timer = setInterval(() => this.readSamples(), SAMPLES_PAUSE);
    this.end = observe(() => this.follow());
    this.endRecovery = observeRecovery(() => (this.problem || this.samplesProblem) && this.load());
    this.sized = new ResizeObserver(() => this.show());
    this.sized.observe(root);
    this.go(path);
  }

  close() {
    this.end();
    this.endRecovery();
    clearInterval(this.timer);
    this.sized.disconnect();
    this.closed = true;
  }

  get keys() {
    return { r: () => this.load() };
  }

  go(path) {
    this.prefix = textOf(fromAddress(path)) ?? "";
    const known = this.report && find(this.report.tree, this.prefix);
    if (known?.prefix === this.prefix && known.parts.length) this.show();
    else this.load();
  }

  // Show the new sizes. An analysis takes a core for seconds, so only a large change asks for one.
  follow() {
    this.show();
    if (!this.report || cluster.problem) return;
    const used = Number(ownStatus().dbSizeInUse);
    const analysed = this.report.file - this.report.free;
    const outdated = Math.abs(used - analysed) > Math.max(MB, OUTDATED * analysed);
    const compacting = used < this.used;
    this.used = used;
    if (outdated && !compacting && !this.loading) this.load();
  }

  // Analyse the database of this member. That takes some seconds for a large one.
  async load() {
    const { prefix } = this;
    this.done = 0;
    this.readSamples();
    this.loading++;
    try {
      for (;;) {
        const body = { progress: true, ...(prefix && { prefix: toBase64(toBytes(prefix)) }) };
        const { report, percent: done } = await call("maintenance/space", body);
        if (this.closed || prefix !== this.prefix) return;
        this.done = done ?? 0;
        this.problem = "";
        if (report) this.report = report;
        this.show();
        if (report) return;
      }
    } catch (error) {
      this.problem = error.message === "permission denied" ? "Only the user root may see what fills the database." : `The database cannot be analysed: ${error.message}.`;
      this.show();
    } finally {
      this.loading--;
    }
  }

  async readSamples() {
    try {
      this.samples = (await debugVars())["space.samples"] ?? [];
      this.samplesProblem = "";
    } catch (error) {
      this.samplesProblem = `Cannot read the growth rate: ${error.message}.`;
    }
  }

  show() {
    if (this.closed || !cluster.updated) return;
    const own = ownStatus();
    render(this.root, this.verdict(own), this.report && this.problem && this.outdated(), this.bar(own), this.causes(own), this.report ? [this.map(), this.largest()] : this.waiting());
  }

  verdict(own) {
    const used = Number(own.dbSizeInUse);
    const quota = Number(own.dbSizeQuota);
    const full = cluster.alarms.some(({ type }) => type === "NOSPACE");
    const head = full ? "The database is full." : `${size(used)} of ${size(quota)} are in use.`;
    return h("section", { class: `verdict ${full ? "bad" : ""}` }, h("h1", {}, head), h("p", {}, full ? "Writes are refused. Reads and deletes still work." : this.samplesProblem || growth(this.samples, quota)));
  }

  // The whole bar is the quota, or the file if that is larger.
  bar(own) {
    const sums = sumsOf(own, this.report);
    const quota = Number(own.dbSizeQuota);
    const whole = Math.max(quota, Number(own.dbSize));
    const width = (bytes) => `${((bytes / whole) * 100).toFixed(2)}%`;
    const shown = PARTS.filter(([name]) => sums[name]);
    return h(
      "section",
      { class: "space-bar" },
      h(
        "div",
        { class: "bar", role: "img", "aria-label": shown.map(([name, text]) => `${text}: ${size(sums[name])}`).join(", ") },
        shown.map(([name]) => h("span", { class: `part ${name}`, style: { width: width(sums[name]) } })),
        whole > quota && h("span", { class: "quota", style: { left: width(quota) } }),
      ),
      h(
        "dl",
        {},
        shown.map(([name, text, meaning]) => h("div", { title: meaning }, h("dt", { class: name }, text), h("dd", {}, size(sums[name])))),
        h("div", { class: "limit" }, h("dt", {}, "quota"), h("dd", {}, h("button", { class: "quiet", title: "Change the quota", onclick: () => askQuota(quota) }, size(quota)))),
      ),
    );
  }

  outdated() {
    return h("p", { class: "said bad", role: "alert" }, `${this.problem} The details below are from an earlier analysis.`);
  }

  waiting() {
    const text = this.problem || `Reading the history of all keys${this.done ? `: ${this.done} %` : ""}`;
    return h("p", { class: "empty waiting", role: "status" }, text);
  }

  causes(own) {
    const report = this.report ?? { findings: [] };
    const cards = report.findings.map(({ text, remedy, share }) => card(text, remedy, `${Math.round(share * 100)} % of the data`, button("Compact", askCompact, this)));
    if (cluster.alarms.some(({ type }) => type === "NOSPACE")) {
      const frees = report.compaction_frees === undefined ? "some seconds" : `some seconds, and frees ${size(report.compaction_frees)}`;
      cards.unshift(card("The cluster refuses writes, because a member has reached its quota.", `Deleting the history takes ${frees}.`, "alarm NOSPACE", [button("Make it writable", askRecover, this), button("Disarm the alarm", askDisarm, this)]));
    }
    if (!this.report && !cards.length) return null;
    const free = own.dbSize - own.dbSizeInUse;
    if (free > MB && free > own.dbSize / 4) {
      cards.push(card(`${size(free)} of the file are free pages.`, "New data will use them. A defragmentation returns them to the disk.", `${percent(free, own.dbSize)} of the file`, button("Defragment", askDefragment, this)));
    }
    const calm = !cards.length && h("p", { class: "empty" }, "Nothing unusual fills this database. ", report.compaction_frees > MB && [`A compaction would free ${size(report.compaction_frees)}. `, button("Compact", askCompact, this)]);
    return h("section", { class: "causes" }, h("h2", {}, "Why"), calm || h("div", { class: "cards" }, cards));
  }

  map() {
    const node = this.prefix ? find(this.report.tree, this.prefix) : begin(this.report.tree);
    const width = this.root.clientWidth - 2 * parseFloat(getComputedStyle(this.root).paddingLeft);
    const height = width < 600 ? 420 : 360;
    return h(
      "section",
      { class: "map" },
      h("h2", {}, "Where", h("span", { class: "crumbs" }, this.crumbs(node))),
      h("div", { class: "tiles", style: { height: `${height}px` } }, tilesOf(node, width, height)),
      h("p", { class: "scale" }, h("span", {}, `${size(node.size)}, ${plural(node.keys, "key")}, ${plural(node.revisions, "revision")}`), h("span", {}, "greener: more history")),
    );
  }

  crumbs(node) {
    const above = [];
    for (let part = this.report.tree; part && part !== node; ) {
      above.push(part);
      part = part.parts.find(({ prefix }) => node.prefix.startsWith(prefix));
    }
    const links = above.map(({ prefix }, at) => h("a", { href: mapAddress(prefix) }, prefix.slice(above[at - 1]?.prefix.length ?? 0) || "all keys"));
    const here = h("span", {}, node.prefix.slice(above.at(-1)?.prefix.length ?? 0) || "all keys");
    return [links, here, node.prefix && h("a", { class: "keys", href: address(toBytes(node.prefix)) }, "show the keys")];
  }

  largest() {
    const rows = this.report.top_keys.map(({ key, size: bytes, revisions }) => h("tr", {}, h("th", { scope: "row" }, h("a", { class: "key", href: address(toBytes(key.slice(0, key.lastIndexOf("/") + 1)), { key: toBytes(key), tab: "history" }) }, key)), h("td", {}, count(revisions)), h("td", {}, size(bytes))));
    return rows.length > 0 && h("section", { class: "largest" }, h("h2", {}, "The largest histories"), h("table", {}, h("thead", {}, h("tr", {}, ["Key", "Revisions", "Size"].map((text) => h("th", { scope: "col" }, text)))), h("tbody", {}, rows)));
  }
}

const ownStatus = () => cluster.members.find(({ ID }) => ID === cluster.own)?.status;

// The bytes of each part of the bar. The status has the present sizes, and the older report divides
// them. If less is in use by now, a compaction has deleted history, so the history comes last.
function sumsOf(status, report) {
  const sums = { unknown: Number(status.dbSizeInUse), free: status.dbSize - status.dbSizeInUse };
  for (const name of ["live", "overhead", "deleted", "history"]) {
    sums[name] = Math.min(sums.unknown, report?.[name] ?? 0);
    sums.unknown -= sums[name];
  }
  return sums;
}

const mapAddress = (prefix) => `#space/${toAddress(toBytes(prefix))}`;

const card = (text, remedy, evidence, act) =>
  h("article", { class: "card" }, h("small", {}, evidence), h("h3", {}, text), h("p", {}, remedy), h("footer", {}, act));

// A button that opens a dialog. If a step fails, the steps before it have still changed the sizes.
function button(text, ask, view) {
  const onclick = async () => {
    const done = await ask();
    await refresh();
    if (done) view.load();
  };
  return h("button", { onclick }, text);
}

// The quota of all members, in MB. The API accepts 1 MiB to 32 GiB.
function askQuota(present) {
  const input = h("input", { type: "number", min: 2, max: 34359, required: true, value: String(Math.round(present / MB)) });
  return confirm({
    title: "Change the quota of all members?",
    text: "Clients may store this much. Each member needs up to twice as much on its disk.",
    action: "Change",
    fields: [field("Quota in MB", input)],
    work: async () => {
      await call("maintenance/quota", { action: "SET", quota: String(input.value * MB) });
      await refresh();
    },
  });
}

const askCompact = () =>
  run({
    title: "Compact the history?",
    text: "Only the newest value of each key stays. Clients can no longer read older revisions.",
    action: "Compact",
    steps: [compact()],
  });

const askDefragment = () =>
  run({
    title: "Defragment all members?",
    text: "Each member copies its data to a new file, and serves its clients meanwhile.",
    action: "Defragment",
    steps: defragment(),
  });

const askDisarm = () =>
  run({
    title: "Disarm the alarm?",
    text: "This frees no space. If a member is still at its quota, the next write raises the alarm again.",
    action: "Disarm",
    steps: [disarm()],
  });

const askRecover = () =>
  run({
    title: "Make the cluster writable?",
    text: "Clients can no longer read older revisions. No key and no present value is lost.",
    action: "Start",
    steps: recover(),
  });

// The part of the tree for a prefix, or the deepest part above it.
function find(node, prefix) {
  const next = node.parts.find((part) => prefix.startsWith(part.prefix));
  return next && node.prefix !== prefix ? find(next, prefix) : node;
}

// Without a prefix, begin where the keys divide, and not at a "/" that nearly all of them share.
function begin(node) {
  const [first] = node.parts;
  return first?.parts.length && first.size > 0.9 * node.size ? begin(first) : node;
}

// The parts of a node as tiles. Keys that are in no part have a tile, too.
function partsOf(node) {
  const sum = (name) => node.parts.reduce((total, part) => total + part[name], 0);
  const parts = node.parts.map((part) => ({ ...part, name: part.prefix.slice(node.prefix.length) }));
  const rest = { name: parts.length ? "other keys" : "these keys", size: node.size - sum("size"), keys: node.keys - sum("keys"), parts: [] };
  if (rest.size > node.size / 200) parts.push(rest);
  return parts.sort((one, other) => other.size - one.size);
}

function tilesOf(node, width, height, top = 0) {
  const parts = partsOf(node);
  const places = parts.length ? tiles(parts.map((part) => part.size), width, height) : [];
  return parts.map((part, at) => tile(part, places[at], top));
}

// A tile, which shows its own parts if it has the room.
function tile(part, { x, y, width, height }, top) {
  const old = part.size && part.old_size ? part.old_size / part.size : 0;
  const small = width < 64 || height < 50;
  const label = `${part.name}: ${size(part.size)}, ${plural(part.keys, "key")}, ${Math.round(old * 100)} % history`;
  const style = { left: `${x}px`, top: `${y + top}px`, width: `${width}px`, height: `${height}px`, "--old": `${Math.round(10 + 45 * old)}%` };
  const text = !small && [h("b", {}, part.name), h("small", {}, size(part.size))];
  const link = { title: label, "aria-label": label, ...(part.prefix && { href: mapAddress(part.prefix) }) };
  if (part.parts.length > 1 && width > 200 && height > 120) {
    const inner = tilesOf(part, width - 2 * EDGE, height - HEAD - EDGE, HEAD);
    return h("div", { class: "tile group", style }, h("a", link, text), h("div", { class: "inner" }, inner));
  }
  return h(part.prefix ? "a" : "span", { class: small ? "tile small" : "tile", style, ...link }, text);
}

// The growth in words. A sample is [seconds ago, bytes].
function growth(samples, quota) {
  const span = samples.length ? samples[0][0] - samples.at(-1)[0] : 0;
  if (span < 600) return "The growth is known after the member has run for ten minutes.";
  const perHour = 3600 * slope(samples);
  const past = duration(span);
  if (perHour * 24 < quota / 1000) return `The data in use have not grown in the last ${past}.`;
  const left = ((quota - samples.at(-1)[1]) / perHour) * 3600;
  return `In the last ${past} the data in use grew by ${size(perHour)} an hour. At this rate they reach the quota in ${duration(left)}, unless the history is compacted.`;
}

// Bytes per second: the median of the slopes between all pairs of samples (Theil and Sen). A single
// jump, such as a large import, hardly changes it.
function slope(samples) {
  const step = Math.ceil(samples.length / 100);
  const points = samples.filter((_, at) => at % step === 0);
  const slopes = points.flatMap(([ago, bytes], at) =>
    points.slice(at + 1).map(([later, more]) => (more - bytes) / Math.max(1, ago - later)),
  );
  return slopes.sort((one, other) => one - other)[slopes.length >> 1];
}
