// The charts of the Cluster view: a member's history, or for etcd, what this page has seen.

import { chart } from "../lib/chart.js";
import { cluster, nameOf } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { count, size } from "../lib/format.js";
import { hasHistory, readHistory } from "../lib/history.js";

const PAUSE = 10000;
const HOUR = 3600;
const SPANS = { "10 min": 600, "1 h": HOUR, "6 h": 6 * HOUR, "24 h": 24 * HOUR };

const short = (value) => count(value < 100 ? Number(value.toPrecision(2)) : Math.round(value));
const rate = (value) => `${short(value)}/s`;
const time = (seconds) => (seconds < 1 ? `${short(1000 * seconds)} ms` : `${short(seconds)} s`);

const RATES = { format: rate, least: 4 };
const TIMES = { format: time, least: 0.002 };

function memberCharts() {
  const requests = [
    { key: "writes", name: "writes", color: "green", area: true },
    { key: "reads", name: "reads", color: "blue" },
    { key: "revisions", name: "cluster revisions", color: "gray" },
    { key: "errors", name: "errors", color: "red", rare: true },
  ];
  const latency = [
    { key: "request", name: "requests", color: "green", area: true },
    { key: "round_trip", name: "peer round trip", color: "blue" },
  ];
  const disk = [
    { key: "fsync", name: "WAL fsync", color: "green", area: true },
    { key: "commit", name: "database commit", color: "blue" },
  ];
  return [
    { title: "Requests", series: requests, ...RATES },
    { title: "Latency, p99", series: latency, ...TIMES },
    { title: "Disk, p99", series: disk, ...TIMES },
    sizeChart(),
  ];
}

const etcdCharts = () => [
  {
    title: "Writes",
    series: [{ key: "revisions", name: "revisions", color: "green", area: true }],
    ...RATES,
  },
  sizeChart(),
];

function sizeChart() {
  const quota = Number(
    cluster.members.find(({ ID }) => ID === cluster.own)?.status?.dbSizeQuota ?? 0,
  );
  const series = [
    { key: "in_use", name: "in use", color: "green", area: true },
    { key: "file", name: "file", color: "gray" },
  ];
  return {
    title: "Database size",
    series,
    format: size,
    least: 1e5,
    limit: { name: "quota", value: quota },
  };
}

// Calls `changed()` whenever `section()` would return something new.
export class Charts {
  constructor(changed) {
    Object.assign(this, {
      changed,
      history: { hour: [], day: [] },
      problem: "",
      span: null,
      pointer: null,
    });
    if (!hasHistory) return;
    this.timer = setInterval(() => document.hidden || this.load(), PAUSE);
    this.load();
  }

  close() {
    clearInterval(this.timer);
    this.changed = () => {};
  }

  set(fields) {
    Object.assign(this, fields);
    this.changed();
  }

  async load() {
    try {
      this.set({ history: await readHistory(), problem: "" });
    } catch (error) {
      this.set({ problem: `Cannot read the history: ${error.message}.` });
    }
  }

  section() {
    const end = Date.now() / 1000;
    const { hour, day } = hasHistory ? this.history : { hour: cluster.samples, day: [] };
    const age = end - Math.min(day[0]?.time ?? end, hour[0]?.time ?? end);
    // Until the user chooses, show the shortest span that holds everything, up to six hours.
    const span = this.span ?? [600, HOUR].find((seconds) => seconds >= age) ?? 6 * HOUR;
    const points = (span > HOUR && day.length ? day : hour).filter((point) =>
      point.time >= end - span
    );
    const frame = {
      points,
      start: end - span,
      end,
      pointer: this.pointer,
      point: (pointer) => this.set({ pointer }),
    };
    const spans = Object.entries(SPANS).filter(([, seconds]) => hasHistory || seconds <= HOUR);
    const buttons = spans.map(([name, seconds]) =>
      h("button", {
        type: "button",
        "aria-pressed": String(seconds === span),
        onclick: () => this.set({ span: seconds }),
      }, name)
    );
    const about = hasHistory
      ? "Kept in memory since it started, for up to a day."
      : "etcd keeps no history, so this starts when the page is opened.";
    return h(
      "section",
      { class: "trends" },
      h(
        "header",
        {},
        h(
          "div",
          {},
          h("h2", {}, `History of ${nameOf(cluster.own)}`),
          h("small", { class: this.problem && "failed" }, this.problem || about),
        ),
        h("div", { class: "spans", role: "group", "aria-label": "Time span" }, buttons),
      ),
      h(
        "div",
        { class: "charts" },
        (hasHistory ? memberCharts() : etcdCharts()).map((each) => chart(each, frame)),
      ),
    );
  }
}
