// The Jobs view: queues with their jobs, schedules and locks, as eskerctl lists them
// (esker/ctl/ui/inventory.py). Each reading is a search, so the view does not poll.
//
// URL: #jobs/PREFIX?queue=NAME

import { job } from "../lib/api.js";
import {
  fromAddress,
  fromBase64,
  keyText,
  textOf,
  toAddress,
  toBase64,
  toBytes,
  visible,
} from "../lib/bytes.js";
import { confirm } from "../lib/dialog.js";
import { h, render } from "../lib/dom.js";
import { clock, count, duration, moment, plural, size } from "../lib/format.js";
import { areValuesShown, valuesButton } from "../lib/objects.js";
import { permissions } from "../lib/permissions.js";

const STATES = ["dead", "running", "ready", "delayed"];
const WAITERS = 4;

export class JobsView {
  constructor(root, path, query) {
    this.root = root;
    this.go(path, query);
  }

  close() {
    this.closed = true;
  }

  get keys() {
    return { r: () => this.read(), "/": () => this.root.querySelector("input")?.focus() };
  }

  go(path, query) {
    this.prefix = fromAddress(path);
    this.queue = query.get("queue");
    this.found = null;
    this.read();
  }

  async read() {
    const reading = this.reading = Symbol();
    let found = this.found, problem = "";
    this.draw();
    try {
      found = await this.fetch();
    } catch (error) {
      problem = error.message;
    }
    if (this.reading !== reading) return;
    Object.assign(this, { found, problem, reading: null });
    this.draw();
  }

  async fetch() {
    const allowed = await permissions();
    const [first] = allowed.readable();
    let key = this.prefix;
    if (!key.length && first && !allowed.mayPrefix("read", key)) key = this.prefix = first.start;
    const result = this.queue === null
      ? await job("inventory", { key: toBase64(key) })
      : await job("queue", { key: this.queue });
    return { ...result, time: new Date() };
  }

  draw() {
    if (this.closed) return;
    const { found, problem } = this;
    render(
      this.root,
      this.tools(),
      problem && h("p", { class: "bad" }, `This cannot be read: ${visible(problem)}.`),
      found && (this.queue === null ? this.overview(found) : this.jobs(found)),
    );
  }

  tools() {
    const filter = (event) => {
      event.preventDefault();
      location.hash = `#jobs/${toAddress(toBytes(event.target.elements.prefix.value))}`;
    };
    return h(
      "form",
      { class: "tools line", onsubmit: filter },
      this.queue === null
        ? h("input", {
          type: "search",
          name: "prefix",
          placeholder: "Namespace or key prefix",
          "aria-label": "Prefix",
          value: textOf(this.prefix) ?? "",
          autocomplete: "off",
          spellcheck: "false",
        })
        : h("a", { href: `#jobs/${toAddress(this.prefix)}` }, "All queues"),
      h("small", {}, this.reading ? "Reading…" : this.found && `As of ${clock(this.found.time)}`),
      h("button", {
        type: "button",
        title: "Shortcut: r",
        disabled: Boolean(this.reading),
        onclick: () => this.read(),
      }, "Refresh"),
      valuesButton(() => this.draw()),
    );
  }

  overview({ queues, schedules, locks, notes }) {
    const link = ({ name, key }) => {
      const href = `#jobs/${toAddress(this.prefix)}?queue=${encodeURIComponent(key)}`;
      return h("a", { class: "key", href }, visible(name));
    };
    return [
      notes.map((text) => h("p", { class: "warn" }, visible(text))),
      section("Queues", "No queue has jobs or workers.", [
        ["Queue", "Ready", "Delayed", "Running", "Dead", "Oldest ready"],
        ...queues.map((queue) => [
          link(queue),
          ...[queue.ready, queue.delayed, queue.running].map(count),
          h("span", { class: queue.dead > 0 && "bad" }, count(queue.dead)),
          queue.ready ? duration(queue.age) : "–",
        ]),
      ]),
      section("Schedules", "There are no schedules.", [
        ["Schedule", "Lock", "Definition", "Last", "Next"],
        ...schedules.map(({ name, lock, definition, last, next }) => [
          ...[name, lock, definition].map(code),
          when(last),
          when(next),
        ]),
      ]),
      section("Locks", "No locks are held.", [
        ["Lock or election", "Limit", "Claims"],
        ...locks.map((lock) => [code(lock.name), count(lock.limit), claims(lock)]),
      ]),
    ];
  }

  jobs({ queue, jobs }) {
    const letters = plural(queue.dead, "dead letter");
    const line = (each) => [
      [code(each.id), payload(each.value, each.size), failure(each.error)],
      count(each.priority),
      count(each.attempts),
      [when(each.time), each.worker && h("div", {}, code(each.worker))],
      [
        ["dead", "delayed"].includes(each.state) && this.action("Retry", "retry", each),
        this.action("Remove", "remove", each),
      ],
    ];
    const ofState = (state) => {
      const shown = jobs.filter((each) => each.state === state);
      const more = queue[state] - shown.length;
      return [
        section(state[0].toUpperCase() + state.slice(1), "None.", [
          ["Job", "Priority", "Failed attempts", "Time", ""],
          ...shown.map(line),
        ]),
        more > 0 && h("p", { class: "empty" }, `And ${count(more)} more.`),
      ];
    };
    return [
      h(
        "header",
        {},
        h("h1", {}, code(queue.name)),
        queue.dead > 0 && [
          this.action(`Retry ${letters}`, "retry-dead"),
          this.action(`Remove ${letters}`, "remove-dead"),
        ],
      ),
      STATES.map(ofState),
    ];
  }

  action(label, step, each) {
    const danger = step.startsWith("remove");
    const work = async () => {
      if (await job(step, { key: this.queue, job_id: each?.key }) === false) {
        throw new Error("The job has changed its state, or another one has its ID.");
      }
    };
    const onclick = async () => {
      const title = each ? `${label} ${visible(each.id)}?` : `${label}?`;
      const text = danger ? "The work will not be done." : "A worker will start on it now.";
      if (await confirm({ title, text, action: label, danger, work })) this.read();
    };
    return h("button", { type: "button", onclick }, label);
  }
}

const code = (text) => h("span", { class: "key" }, visible(text));
const when = (time) => time ? moment(Date.parse(time) / 1000) : "–";

function section(title, empty, [titles, ...rows]) {
  return h(
    "section",
    { class: title.toLowerCase() },
    h("h2", {}, title),
    rows.length
      ? h(
        "table",
        {},
        h("thead", {}, h("tr", {}, titles.map((text) => h("th", { scope: "col" }, text)))),
        h("tbody", {}, rows.map((row) => h("tr", {}, row.map((cell) => h("td", {}, cell))))),
      )
      : h("p", { class: "empty" }, empty),
  );
}

// `value` may be only the start of its `length` bytes.
function payload(value, length = fromBase64(value).length) {
  if (!length) return null;
  const bytes = fromBase64(value);
  const text = areValuesShown()
    ? (visible(textOf(bytes) ?? "") || keyText(bytes)) + (length > bytes.length ? "…" : "")
    : `${size(length)}, hidden`;
  return h("div", { class: "payload" }, text);
}

/** The line of a traceback that names the last exception, or else the last line. */
function summaryOf(error) {
  const parts = error.split("Traceback (most recent call last):\n");
  const lines = parts.at(-1).split("\n");
  return (parts.length > 1 && lines.find((line) => !line.startsWith(" "))) || lines.at(-1);
}

const failure = (error) =>
  error &&
  h(
    "details",
    {},
    h("summary", { class: "bad" }, visible(summaryOf(error))),
    h("pre", {}, visible(error, "\n")),
  );

function claims({ holders, waiters }) {
  const line = (role) => ({ process, lease, value }) =>
    h(
      "div",
      {},
      h("span", { class: role === "holder" ? "role leader" : "role" }, `${role} `),
      process && [code(process), " "],
      h("small", {}, `lease ${lease}`),
      payload(value),
    );
  return [
    holders.map(line("holder")),
    waiters.slice(0, WAITERS).map(line("waiter")),
    waiters.length > WAITERS && h("small", {}, plural(waiters.length - WAITERS, "more waiter")),
  ];
}
