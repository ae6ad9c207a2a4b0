// The Space view: a usage bar, the causes of growth, and a treemap of the prefixes.
//
// URL: #space/PREFIX

import { call, debugVars } from "../lib/api.js";
import { fromAddress, textOf, toAddress, toBase64, toBytes } from "../lib/bytes.js";
import { cluster, observe, observeRecovery, refresh } from "../lib/cluster.js";
import { confirm, field, run } from "../lib/dialog.js";
import { h, render } from "../lib/dom.js";
import { count, duration, percent, plural, size } from "../lib/format.js";
import { compact, defragment, disarm, recover } from "../lib/recovery.js";
import { tiles } from "../lib/treemap.js";
import { address } from "./data.js";

const PARTS = [
  ["live", "live data", "the latest value of each key"],
  ["history", "history", "older values of these keys"],
  ["deleted", "deleted keys", "all values of deleted keys"],
  ["overhead", "overhead", "partly filled pages and metadata"],
  ["unknown", "not analyzed yet", "written since the last analysis"],
  ["free", "free pages", "reused before the file grows"],
];
const MB = 1e6;
// A report is outdated once the in-use size has changed by this fraction and by more than 1 MB.
const OUTDATED = 0.1;
const SAMPLES_PAUSE = 60000;
// The header height and margin of a tile that contains other tiles, in pixels.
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

  // Show the new sizes. An analysis occupies a core for seconds, so only a large change triggers one.
  follow() {
    this.show();
    if (!this.report || cluster.problem) return;
    const used = Number(ownStatus().dbSizeInUse);
    const analyzed = this.report.file - this.report.free;
    const outdated = Math.abs(used - analyzed) > Math.max(MB, OUTDATED * analyzed);
    const compacting = used < this.used;
    this.used = used;
    if (outdated && !compacting && !this.loading) this.load();
  }

  // Analyze this member's database, which takes seconds if it is large.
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
      this.problem = error.message === "permission denied" ? "Only root can analyze the database." : `The database cannot be analyzed: ${error.message}.`;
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
    const head = full ? "The database is full." : `${size(used)} of ${size(quota)} is in use.`;
    return h("section", { class: `verdict ${full ? "bad" : ""}` }, h("h1", {}, head), h("p", {}, full ? "Writes are rejected. Reads and deletes still work." : this.samplesProblem || growth(this.samples, quota)));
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
      const frees = report.compaction_frees === undefined ? "a few seconds" : `a few seconds and frees ${size(report.compaction_frees)}`;
      cards.unshift(card("The cluster is rejecting writes because a member has reached its quota.", `Compacting the history takes ${frees}.`, "alarm NOSPACE", [button("Make it writable", askRecover, this), button("Disarm the alarm", askDisarm, this)]));
    }
    if (!this.report && !cards.length) return null;
    const free = own.dbSize - own.dbSizeInUse;
    if (free > MB && free > own.dbSize / 4) {
      cards.push(card(`${size(free)} of the file is free pages.`, "New data will reuse them. Defragmenting returns them to the file system.", `${percent(free, own.dbSize)} of the file`, button("Defragment", askDefragment, this)));
    }
    const calm = !cards.length && h("p", { class: "empty" }, "Nothing unusual found. ", report.compaction_frees > MB && [`A compaction would free ${size(report.compaction_frees)}. `, button("Compact", askCompact, this)]);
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

// The size of each bar segment: current totals from the status, split up by the older report. If
// usage has shrunk since, a compaction removed history, so history is allocated last.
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

// A button that opens a dialog. Refresh even if a step fails: earlier steps changed the sizes.
function button(text, ask, view) {
  const onclick = async () => {
    const done = await ask();
    await refresh();
    if (done) view.load();
  };
  return h("button", { onclick }, text);
}

// The cluster-wide quota, in MB. The API accepts 1 MiB to 32 GiB.
function askQuota(current) {
  const input = h("input", { type: "number", min: 2, max: 34359, required: true, value: String(Math.round(current / MB)) });
  return confirm({
    title: "Change the quota of all members?",
    text: "This is how much clients can store. Each member needs up to twice as much disk space.",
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
    text: "Only the latest value of each key stays. Clients can no longer read older revisions.",
    action: "Compact",
    steps: [compact()],
  });

const askDefragment = () =>
  run({
    title: "Defragment all members?",
    text: "Each member copies its data to a new file while it continues to serve clients.",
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
    text: "Clients can no longer read older revisions. All keys keep their current values.",
    action: "Start",
    steps: recover(),
  });

// The tree node for a prefix, or its closest ancestor.
function find(node, prefix) {
  const next = node.parts.find((part) => prefix.startsWith(part.prefix));
  return next && node.prefix !== prefix ? find(next, prefix) : node;
}

// Without a prefix, start where the keys diverge, not at a "/" that nearly all of them share.
function begin(node) {
  const [first] = node.parts;
  return first?.parts.length && first.size > 0.9 * node.size ? begin(first) : node;
}

// A node's children, plus one entry for the keys that belong to none of them.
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

// A tile, with nested tiles if there is room.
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

// Describe the growth rate. A sample is [seconds ago, bytes].
function growth(samples, quota) {
  const span = samples.length ? samples[0][0] - samples.at(-1)[0] : 0;
  if (span < 600) return "The growth rate is available once the member has been up for ten minutes.";
  const perHour = 3600 * slope(samples);
  const past = duration(span);
  if (perHour * 24 < quota / 1000) return `Usage has not grown in the last ${past}.`;
  const left = ((quota - samples.at(-1)[1]) / perHour) * 3600;
  return `In the last ${past} usage grew by ${size(perHour)} per hour. At this rate it will reach the quota in ${duration(left)}, unless the history is compacted.`;
}

// Bytes per second, as the median slope over all pairs of samples (Theil-Sen). A single jump, such
// as a large import, barely affects it.
function slope(samples) {
  const step = Math.ceil(samples.length / 100);
  const points = samples.filter((_, at) => at % step === 0);
  const slopes = points.flatMap(([ago, bytes], at) =>
    points.slice(at + 1).map(([later, more]) => (more - bytes) / Math.max(1, ago - later)),
  );
  return slopes.sort((one, other) => one - other)[slopes.length >> 1];
}
