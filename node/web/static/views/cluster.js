// The Cluster view: the members, their history, and the changes since the page was opened.

import { NO_RESPONSE } from "../lib/api.js";
import { cluster, label, nameOf, observe, votes } from "../lib/cluster.js";
import { h, render } from "../lib/dom.js";
import { clock, hex, percent, plural, share, size } from "../lib/format.js";
import { source } from "../lib/source.js";
import { Charts } from "./charts.js";

const NUMBERS = ["No", "One", "Two", "Three", "Four", "Five", "Six", "Seven"];

export class ClusterView {
  constructor(root) {
    this.root = root;
    this.charts = new Charts(() => this.show());
    this.end = observe(() => this.show());
    this.show();
  }

  close() {
    this.end();
    this.charts.close();
  }

  go() {}

  show() {
    if (cluster.problem) render(this.root, unknown());
    else if (cluster.updated) {
      render(this.root, verdict(), table(), this.charts.section(), events());
    }
  }
}

function unknown() {
  const direct = source.kind === "member";
  const others = direct ? cluster.members.filter(({ ID }) => ID !== cluster.own) : [];
  const links = others.flatMap(({ name, clientURLs = [] }) =>
    clientURLs.slice(0, 1).filter(isWeb).map((url) => h("a", { href: `${url}/ui/` }, name))
  );
  return h(
    "section",
    { class: "verdict bad" },
    h(
      "h1",
      {},
      direct && cluster.problem === NO_RESPONSE
        ? "This member is not responding."
        : "The state of the cluster is unknown.",
    ),
    h(
      "p",
      {},
      links.length
        ? ["The console is also at ", between(links, ", "), "."]
        : "The page keeps retrying.",
    ),
  );
}

const isWeb = (url) => /^https?:\/\//.test(url);
const between = (items, mark) => items.flatMap((item, at) => (at ? [mark, item] : [item]));

// Summarize the cluster's state as [severity, headline, explanation].
function summary() {
  const { total, healthy, needed } = votes();
  const silent = cluster.members.filter(({ status, repairing }) => !status && !repairing);
  const repairing = cluster.members.filter((member) => member.repairing);
  const full = cluster.alarms.some(({ type }) => type === "NOSPACE");
  if (healthy < needed && cluster.leader === "0") {
    return [
      "bad",
      "The cluster has lost quorum.",
      `This member reaches ${healthy} of ${total} voting members, and writes need ${needed}. ` +
      "If the others are running, this member is cut off from them.",
    ];
  }
  if (cluster.leader === "0") {
    return [
      "bad",
      "There is no leader.",
      `Writes wait until ${needed} of ${total} voting members elect one.`,
    ];
  }
  if (healthy < needed) {
    return [
      "bad",
      absent(silent),
      `This member reaches ${healthy} of ${total} voting members, and writes need ${needed}.`,
    ];
  }
  const corrupt = cluster.alarms.find(({ type }) => type === "CORRUPT");
  if (corrupt) {
    return [
      "bad",
      "Data corruption detected.",
      `The data on ${nameOf(corrupt.member)} differs from the other members'.`,
    ];
  }
  if (full) {
    return ["bad", "The database is full.", "Writes are rejected. Reads and deletes still work."];
  }
  const spare = healthy - needed;
  if (silent.length) {
    const rest = spare > 0
      ? `${plural(spare, "more member")} can fail.`
      : "One more failure will stop all writes.";
    return [
      "warn",
      absent(silent),
      `The cluster is running with ${healthy} of ${total} voting members. ${rest}`,
    ];
  }
  if (repairing.length) {
    return [
      "warn",
      `${repairing.map(label).join(", ")} ${repairing.length > 1 ? "are" : "is"} being repaired.`,
      "A member whose data is damaged or lost gets a fresh copy, and then votes again. " +
      "There is nothing to do.",
    ];
  }
  const member = total < cluster.members.length ? "voting member" : "member";
  const all = total === 2 ? "Both" : `All ${NUMBERS[total]?.toLowerCase() ?? total}`;
  const head = total === 1 ? `The only ${member} is healthy.` : `${all} ${member}s are healthy.`;
  return [
    "good",
    head,
    spare
      ? `${NUMBERS[spare] ?? spare} can fail without stopping writes.`
      : "If a member fails, writes stop.",
  ];
}

// A headline for the members without a status. Failed members matter more than unstarted ones.
function absent(members) {
  const failed = members.filter(({ name }) => name);
  const [named, one, many] = failed.length
    ? [failed, "is unreachable", "are unreachable"]
    : [members, "has not started", "have not started"];
  return `${named.map(label).join(", ")} ${named.length > 1 ? many : one}.`;
}

function verdict() {
  const [kind, head, text] = summary();
  return h("section", { class: `verdict ${kind}` }, h("h1", {}, head), h("p", {}, text));
}

function table() {
  const newest = Math.max(
    0,
    ...cluster.members.map(({ status }) => Number(status?.raftIndex ?? 0)),
  );
  const heads = ["Member", "Role", "Lag", "Database", "API", "Address"];
  return h(
    "table",
    { class: "members" },
    h("thead", {}, h("tr", {}, heads.map((text) => h("th", { scope: "col" }, text)))),
    h("tbody", {}, cluster.members.map((member) => row(member, newest))),
  );
}

function row(member, newest) {
  const { status } = member;
  const alarms = cluster.alarms.filter((alarm) => alarm.member === member.ID);
  const name = h(
    "th",
    { scope: "row" },
    h("span", { class: `dot ${status ? "good" : "bad"}` }),
    member.name || "unnamed",
    h("small", {}, hex(member.ID), member.repairs > 0 && ` · ${plural(member.repairs, "repair")}`),
  );
  const address = h(
    "td",
    { class: "address", "data-head": "Address" },
    (member.clientURLs ?? []).join(" "),
  );
  if (!status) {
    return h(
      "tr",
      { class: "silent", "data-id": member.ID },
      name,
      h(
        "td",
        { colspan: 4, title: member.error.message },
        member.isLearner && "learner, ",
        member.repairing ? "is being repaired" : member.name ? "is unreachable" : "has not started",
      ),
      address,
    );
  }
  const behind = Math.max(0, newest - Number(status.raftAppliedIndex));
  const leads = member.ID === cluster.leader;
  const role = leads ? "leader" : status.isLearner ? "learner" : "follower";
  return h(
    "tr",
    { "data-id": member.ID, class: leads && "leads" },
    name,
    h(
      "td",
      { "data-head": "Role" },
      h("span", { class: `role ${role}` }, role),
      alarms.map(({ type }) => h("span", { class: "alarm" }, type)),
    ),
    h("td", { "data-head": "Lag" }, behind ? plural(behind, "entry", "entries") : "–"),
    h("td", { "data-head": "Database" }, meter(status)),
    h("td", { "data-head": "API" }, status.version),
    address,
  );
}

function meter(status) {
  const quota = Number(status.dbSizeQuota);
  const used = Number(status.dbSizeInUse);
  if (!quota) return size(used);
  const width = `${(share(used, quota) * 100).toFixed(1)}%`;
  return h(
    "span",
    { class: "meter", title: `${size(used)} in use, ${size(status.dbSize)} in the file` },
    h(
      "span",
      { class: "track" },
      h("span", { class: used > quota * 0.85 ? "fill bad" : "fill", style: { width } }),
    ),
    h("span", {}, size(used), h("small", {}, ` ${percent(used, quota)} of ${size(quota)}`)),
  );
}

function events() {
  const list = cluster.events.map(({ time, text, kind }) =>
    h("li", { class: kind }, h("time", {}, clock(time)), text)
  );
  return h(
    "section",
    { class: "events" },
    h("h2", {}, "Changes"),
    list.length ? h("ol", {}, list) : h(
      "p",
      { class: "empty" },
      `Term ${cluster.term}. No membership or leader changes since this page was opened.`,
    ),
  );
}
