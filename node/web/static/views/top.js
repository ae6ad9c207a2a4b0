// The Top view: which clients and prefixes cause the load. Each request is one measurement, which
// takes two seconds; node/traffic/report.py describes the result.
//
// URL: #top?sort=COLUMN

import { call, isRetryable } from "../lib/api.js";
import { h, render } from "../lib/dom.js";
import { clock, count, plural, share, size } from "../lib/format.js";

const ROWS = 10;
const PAUSE = 1000;

const rate = (number) => count(number >= 10 ? Math.round(number) : number);
const COLUMNS = {
  calls: ["Calls/s", rate],
  written: ["Written/s", size],
  read: ["Read/s", size],
  errors: ["Errors/s", rate],
  watchers: ["Watchers", count],
  lag: ["Lag", count],
};
const HINTS = {
  load: "A call counts as much as 1 kB written or 10 kB read",
  lag: "How many revisions the slowest watcher is behind",
};

export class TopView {
  constructor(root, path, query) {
    this.root = root;
    this.problem = "";
    this.go(path, query);
    this.follow();
  }

  close() {
    this.closed = true;
  }

  get keys() {
    return { p: () => this.pause() };
  }

  go(_path, query) {
    this.sort = Object.hasOwn(COLUMNS, query.get("sort")) ? query.get("sort") : "load";
    this.draw();
  }

  pause() {
    this.paused = !this.paused;
    this.draw();
  }

  // The members count only while they are asked to, so a hidden tab does not ask.
  async follow() {
    while (!this.closed) {
      if (this.paused || document.hidden || !(await this.measure())) {
        await new Promise((resolve) => setTimeout(resolve, PAUSE));
      }
    }
  }

  async measure() {
    if (this.denied) return false;
    try {
      const { report } = await call("maintenance/top");
      if (!this.paused) Object.assign(this, { report, updated: new Date(), problem: "" });
    } catch (error) {
      this.denied = !isRetryable(error) && error.message.includes("permission denied");
      this.problem = this.denied ? "it needs the root role" : error.message;
    }
    if (!this.closed) this.draw();
    return !this.problem;
  }

  draw() {
    const { report, problem } = this;
    const age = report ? ` These figures are from ${clock(this.updated)}.` : "";
    const trouble = problem &&
      h("p", { class: "bad" }, `The load cannot be measured: ${problem}.${age}`);
    if (!report) {
      render(this.root, trouble || h("p", { class: "empty" }, "Measuring…"));
      return;
    }
    const columns = report.source === "watch" ? ["calls", "written"] : Object.keys(COLUMNS);
    const writes = columns.filter((column) => ["calls", "written", "errors"].includes(column));
    const tables = [
      this.table(report.writers, ["Kubernetes writer", "Busiest prefix"], columns, writes),
      this.table(report.clients, ["Client", "Busiest prefix"], columns, columns),
      this.table(
        report.prefixes,
        ["Prefix", report.clients.length ? "Busiest client" : ""],
        columns,
        columns,
      ),
    ].filter(Boolean);
    const pause = {
      title: "Shortcut: p",
      "aria-pressed": String(Boolean(this.paused)),
      onclick: () => this.pause(),
    };
    render(
      this.root,
      h(
        "header",
        {},
        h("div", { class: "verdict" }, summary(report)),
        h("button", pause, this.paused ? "Resume" : "Pause"),
      ),
      trouble,
      notes(report).map((text) => h("p", { class: "warn" }, text)),
      tables.length
        ? h("div", { class: "tables" }, tables)
        : h("p", { class: "empty" }, "Nothing happened during the last measurement."),
    );
  }

  // The cells of the columns that are not `known` stay empty, so that all tables line up.
  table(rows, [first, last], columns, known) {
    // Rows with nothing but idle watchers are shown only when sorting by watchers.
    const active = rows.filter((row) => row.load || row.lag || row[this.sort]);
    if (!active.length) return null;
    const shown = active.sort((a, b) => b[this.sort] - a[this.sort]).slice(0, ROWS);
    const title = (column, text) =>
      h(
        "th",
        { class: column, scope: "col", "aria-sort": column === this.sort && "descending" },
        h("a", { href: `#top?sort=${column}`, title: HINTS[column] }, text),
      );
    const cell = (row, column) =>
      h(
        "td",
        { class: `${column} ${row[column] ? "" : "zero"}` },
        known.includes(column) && (row[column] ? COLUMNS[column][1](row[column]) : "–"),
      );
    const line = (row) => {
      const name = [row.name, row.address].filter(Boolean).join("@");
      const width = `${(100 * share(row.load, this.report.total.load)).toFixed(0)}%`;
      return h(
        "tr",
        {},
        h("th", { class: "key", scope: "row" }, name),
        h(
          "td",
          { class: "load" },
          h(
            "div",
            { class: "track", title: `${width} of the load` },
            h("span", { class: "fill", style: { width } }),
          ),
        ),
        columns.map((column) => cell(row, column)),
        h("td", { class: "key" }, row.busiest),
      );
    };
    const titles = columns.map((
      column,
    ) => (known.includes(column) ? title(column, COLUMNS[column][0]) : h("td", { class: column })));
    return h(
      "table",
      { "aria-label": first },
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          h("th", { class: "first", scope: "col" }, first),
          title("load", "Load"),
          titles,
          h("th", { class: "last", scope: "col" }, last),
        ),
      ),
      h("tbody", {}, shown.map(line)),
    );
  }
}

function summary({ total, source, members }) {
  if (source === "watch") {
    return [
      h("h1", {}, `${rate(total.calls)} writes per second`),
      h(
        "p",
        {},
        `${
          size(total.written)
        }/s, as seen by a watch. etcd does not report clients, reads or errors.`,
      ),
    ];
  }
  const reached = members.filter(({ error }) => !error).length;
  return [
    h("h1", {}, `${rate(total.calls)} calls per second`),
    h(
      "p",
      {},
      `${size(total.written)}/s written, ${size(total.read)}/s read, ${
        rate(total.errors)
      } errors/s and ${plural(total.watchers, "watcher")}, on ${plural(reached, "member")}.`,
    ),
  ];
}

const notes = ({ members, sampled }) => [
  ...members.filter(({ error }) => error).map(({ name, error }) =>
    `The clients of ${name} are missing: ${error}.`
  ),
  ...(sampled ? ["The watch could not keep up, so the figures are extrapolated."] : []),
];
