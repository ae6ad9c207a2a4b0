// The Space view: a usage bar, the causes of growth, and a treemap of the prefixes.
//
// URL: #space/PREFIX

import { call } from "../lib/api.js";
import { fromAddress, textOf, toAddress, toBase64, toBytes } from "../lib/bytes.js";
import { cluster, observe, observeRecovery, refresh } from "../lib/cluster.js";
import { confirm, field, run, tell } from "../lib/dialog.js";
import { h, render } from "../lib/dom.js";
import { count, duration, percent, size } from "../lib/format.js";
import { hasHistory, readHistory } from "../lib/history.js";
import { find } from "../lib/map.js";
import { PrefixQuotas } from "../lib/quotas.js";
import { compact, disarm, recover } from "../lib/recovery.js";
import { bar, details, overview, verdictView, widthOf } from "../lib/report.js";
import { source } from "../lib/source.js";
import { addTimes, readTimes } from "../lib/times.js";
import { address } from "./data.js";

const MB = 1e6;
// A report is outdated once the in-use size has changed by this fraction and by more than 1 MB.
const OUTDATED = 0.1;
const SAMPLES_PAUSE = 60000;
const BLOCKS = "etcd blocks all requests to a member while that member defragments.";
const LINKS = {
  map: (prefix) => `#space/${toAddress(toBytes(prefix))}`,
  keys: ({ prefix, is_key: isKey }) =>
    isKey
      ? address(toBytes(prefix.slice(0, prefix.lastIndexOf("/") + 1)), {
        key: toBytes(prefix),
        tab: "history",
      })
      : address(toBytes(prefix)),
};

export class SpaceView {
  constructor(root, path) {
    this.root = root;
    this.samples = [];
    this.loading = 0;
    this.quotas = source.kind === "member" || source.kind === "esker"
      ? new PrefixQuotas(() => this.show())
      : null;
    this.quotas?.load();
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
    return { r: () => this.load(source.kind === "etcd") };
  }

  go(path) {
    this.prefix = textOf(fromAddress(path)) ?? "";
    // A report on one prefix lacks the others, and a report on all keys lacks the details.
    const known = this.report && this.prefix.startsWith(this.analyzed) &&
      find(this.report.tree, this.prefix);
    if (
      known &&
      (this.prefix === this.analyzed || (known.prefix === this.prefix && known.parts.length))
    ) this.show();
    else this.load();
  }

  // Show the new sizes. An analysis occupies a core for seconds, so only a large change triggers
  // one. For etcd it also takes a snapshot, which is left to the user.
  follow() {
    this.show();
    if (!cluster.problem) this.quotas?.load();
    if (!this.report || cluster.problem || source.kind === "etcd") return;
    const used = Number(ownStatus().dbSizeInUse);
    const analyzed = this.report.file - this.report.free;
    const outdated = Math.abs(used - analyzed) > Math.max(MB, OUTDATED * analyzed);
    const compacting = used < this.used;
    this.used = used;
    if (!this.isCurrent() && !this.loading && this.asked !== stateOf()) {
      this.asked = stateOf();
      this.load(true);
    } else if (outdated && !compacting && !this.loading) this.load();
  }

  // Whether the report's verdict was given under the present alarm and quota.
  isCurrent() {
    const { alarms, quota } = this.report;
    return stateOf() === `${alarms.includes("NOSPACE")} ${quota ?? 0}`;
  }

  // Analyze this member's database, which takes seconds if it is large. A member knows when a
  // compaction has outdated its last report, but etcd's snapshot is reused until the page asks for
  // a new one (`anew`).
  async load(anew = false) {
    const { prefix } = this;
    this.done = 0;
    this.readSamples();
    this.loading++;
    this.show();
    try {
      for (let fresh = anew;; fresh = false) {
        const body = {
          progress: true,
          fresh,
          ...(prefix && { prefix: toBase64(toBytes(prefix)) }),
        };
        const { report, percent: done } = await call("maintenance/space", body);
        const times = report && (await readTimes());
        if (this.closed || prefix !== this.prefix) return;
        this.done = done ?? 0;
        this.problem = "";
        if (report) {
          addTimes(report, times.samples);
          Object.assign(this, { report, analyzed: prefix, timesProblem: times.problem });
        }
        this.show();
        if (report) return;
      }
    } catch (error) {
      this.problem = error.message === "permission denied"
        ? "Only root can analyze the database."
        : `The database cannot be analyzed: ${error.message}.`;
      this.show();
    } finally {
      this.loading--;
      this.show();
    }
  }

  async readSamples() {
    if (!hasHistory) return;
    try {
      this.samples = (await readHistory()).day.map((
        point,
      ) => [Date.now() / 1000 - point.time, point.in_use]);
      this.samplesProblem = "";
    } catch (error) {
      this.samplesProblem = `Cannot read the growth rate: ${error.message}.`;
    }
  }

  show() {
    if (this.closed || !cluster.updated) return;
    const { report } = this;
    const point = (number) => {
      this.pointed = number;
      this.show();
    };
    const page = {
      width: widthOf(this.root),
      prefix: this.prefix,
      links: LINKS,
      pointed: this.pointed,
      point,
    };
    const live = source.kind !== "file";
    // Existing quotas come before the details; the offer to set one comes last.
    const quotas = this.quotas?.section(this.prefix);
    const isLimited = this.quotas?.quotas.length > 0;
    render(
      this.root,
      live ? this.status(ownStatus()) : report && overview(report),
      isLimited && quotas,
      report && this.problem && this.outdated(),
      this.timesProblem && h("p", { class: "said bad" }, this.timesProblem),
      report ? details(report, page, live && this.actions()) : this.waiting(),
      !isLimited && quotas,
    );
  }

  // What the member's status shows, without an analysis.
  status(own) {
    const used = Number(own.dbSizeInUse);
    const quota = Number(own.dbSizeQuota);
    const full = isFull();
    const head = full
      ? "The database is full."
      : `${size(used)}${quota ? ` of ${size(quota)}` : ""} is in use.`;
    const limit = source.kind === "etcd" ? size(quota) : h("button", {
      class: "quiet",
      title: "Change the quota",
      onclick: () => askQuota(quota),
    }, size(quota));
    return [
      h(
        "section",
        { class: `verdict ${full ? "bad" : ""}` },
        h("h1", {}, head),
        this.report && this.isCurrent() && verdictView(this.report.verdict),
        h(
          "p",
          {},
          full ? "Writes are rejected. Reads and deletes still work." : this.trend(quota),
          this.origin(),
        ),
      ),
      bar(sumsOf(own, this.report), Number(own.dbSize), quota, limit),
      h("div", { class: "causes urgent" }, full && this.alarm(), this.freePages(own)),
    ];
  }

  trend(quota) {
    return hasHistory ? this.samplesProblem || growth(this.samples, quota) : "";
  }

  origin() {
    return source.kind === "etcd" && this.report
      ? ` The details are from a snapshot at revision ${count(this.report.last_revision)}.`
      : "";
  }

  alarm() {
    const frees = this.report?.compaction_frees;
    const remedy = frees === 0
      ? "There is no history to compact. " +
        "Unless defragmenting frees enough, remove the cause below or raise the quota."
      : `Compacting the history takes a few seconds${frees ? ` and frees ${size(frees)}` : ""}.`;
    return card(
      "The cluster is rejecting writes because a member has reached its quota.",
      remedy,
      "alarm NOSPACE",
      [button("Make it writable", askRecover, this), button("Disarm the alarm", askDisarm, this)],
    );
  }

  freePages({ dbSize, dbSizeInUse }) {
    const free = dbSize - dbSizeInUse;
    return free > MB && free > dbSize / 4 &&
      card(
        `${size(free)} of the file is free pages.`,
        "New data will reuse them. Defragmenting returns them to the file system.",
        `${percent(free, dbSize)} of the file`,
        button("Defragment", askDefragment, this),
      );
  }

  actions() {
    const { compaction_frees: frees, findings } = this.report;
    const worthwhile = frees > MB ||
      findings.some(({ compaction_helps: helps, normal }) => helps && !normal);
    return [
      worthwhile &&
      [h("small", {}, `${size(frees)} is history`), button("Compact", askCompact, this)],
      source.kind === "etcd" &&
      h("button", {
        title: "Take a new snapshot. Shortcut: r",
        disabled: this.loading > 0,
        onclick: () => this.load(true),
      }, "Analyze again"),
    ];
  }

  outdated() {
    return h(
      "p",
      { class: "said bad", role: "alert" },
      `${this.problem} The details below are from an earlier analysis.`,
    );
  }

  waiting() {
    const step = source.kind === "etcd" && !this.done
      ? "Taking a snapshot"
      : "Reading the history of all keys";
    return h(
      "p",
      { class: "empty waiting", role: "status" },
      this.problem || `${step}${this.done ? `: ${this.done} %` : ""}`,
    );
  }
}

const isFull = () => cluster.alarms.some(({ type }) => type === "NOSPACE");
const stateOf = () => `${isFull()} ${Number(ownStatus().dbSizeQuota ?? 0)}`;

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

const card = (text, remedy, evidence, act) =>
  h(
    "article",
    { class: "card" },
    h("small", {}, evidence),
    h("h3", {}, text),
    h("p", {}, remedy),
    h("footer", {}, act),
  );

// A button that opens a dialog. Refresh even if a step fails: earlier steps changed the sizes.
function button(text, ask, view) {
  const onclick = async () => {
    const done = await Promise.resolve(ask()).catch((error) => tell(error.message, "bad"));
    await refresh();
    if (done) view.load(source.kind === "etcd");
  };
  return h("button", { onclick }, text);
}

// The cluster-wide quota, in MB. The API accepts 1 MiB to 32 GiB.
function askQuota(current) {
  const input = h("input", {
    type: "number",
    min: 2,
    max: 34359,
    required: true,
    value: String(Math.round(current / MB)),
  });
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

const askDefragment = async () =>
  run({
    title: "Defragment all members?",
    text: source.kind === "etcd"
      ? BLOCKS
      : "Each member copies its data to a new file while it continues to serve clients.",
    action: "Defragment",
    steps: (await recover()).slice(1, -1),
  });

const askDisarm = () =>
  run({
    title: "Disarm the alarm?",
    text: "This frees no space. " +
      "If a member is still at its quota, the next write raises the alarm again.",
    action: "Disarm",
    steps: [disarm()],
  });

const askRecover = async () =>
  run({
    title: "Make the cluster writable?",
    text: `Clients can no longer read older revisions. All keys keep their current values. ${
      source.kind === "etcd" ? BLOCKS : ""
    }`,
    action: "Start",
    steps: await recover(),
  });

// Describe the growth rate. A sample is [seconds ago, bytes].
function growth(samples, quota) {
  const span = samples.length ? samples[0][0] - samples.at(-1)[0] : 0;
  if (span < 600) {
    return "The growth rate is available once the member has been up for a quarter of an hour.";
  }
  const perHour = 3600 * slope(samples);
  const past = duration(span);
  if (perHour * 24 < quota / 1000) return `Usage has not grown in the last ${past}.`;
  const left = ((quota - samples.at(-1)[1]) / perHour) * 3600;
  return `In the last ${past} usage grew by ${
    size(perHour)
  } per hour. At this rate it will reach the quota in ${
    duration(left)
  }, unless the history is compacted.`;
}

// Bytes per second, as the median slope over all pairs of samples (Theil-Sen). A single jump, such
// as a large import, barely affects it.
function slope(samples) {
  const step = Math.ceil(samples.length / 100);
  const points = samples.filter((_, at) => at % step === 0);
  const slopes = points.flatMap(([ago, bytes], at) =>
    points.slice(at + 1).map(([later, more]) => (more - bytes) / Math.max(1, ago - later))
  );
  return slopes.sort((one, other) => one - other)[slopes.length >> 1];
}
