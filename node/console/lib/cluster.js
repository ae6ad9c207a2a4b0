// The state of the cluster, for all views. The page asks for it every 1.5 seconds while visible.

import { call, login } from "./api.js";

const PAUSE = 1500;
const SAMPLES = 120;

// - `members`: each member with its `status`, or without one while it does not answer.
// - `leader`: the id of the leader, or "0".
// - `alarms`: {member, type} of each alarm.
// - `events`: the changes since this page was opened, the newest first.
// - `rates`: new revisions per second, the newest last.
// - `away`: the member that serves this page does not answer.
export const cluster = {
  members: [],
  own: "",
  leader: "0",
  term: 0,
  revision: 0,
  alarms: [],
  events: [],
  rates: [],
  away: false,
  known: false,
};

const observers = new Set();

// Call `changed()` after each answer. Returns a function that ends this.
export function observe(changed) {
  observers.add(changed);
  return () => observers.delete(changed);
}

export const nameOf = (id) =>
  cluster.members.find((member) => member.ID === id)?.name || BigInt(id).toString(16);

function note(text, kind = "") {
  cluster.events.unshift({ time: new Date(), text, kind });
  cluster.events.length = Math.min(cluster.events.length, 50);
}

async function statusOf(member) {
  try {
    return await call("maintenance/member/status", { ID: member.ID }, { seconds: 4 });
  } catch {
    return null;
  }
}

function compare(before, after) {
  for (const member of after) {
    const old = before.find(({ ID }) => ID === member.ID);
    const name = member.name || "a member";
    if (!old) note(`${name} has joined the cluster`);
    else if (old.status && !member.status) note(`${name} does not answer`, "bad");
    else if (!old.status && member.status) note(`${name} answers again`, "good");
  }
  for (const old of before) {
    if (!after.some(({ ID }) => ID === old.ID)) note(`${old.name} has left the cluster`);
  }
}

let sampled = 0;

function sample(revision) {
  const now = performance.now();
  if (sampled && cluster.revision && revision >= cluster.revision) {
    cluster.rates.push(((revision - cluster.revision) * 1000) / (now - sampled));
    if (cluster.rates.length > SAMPLES) cluster.rates.shift();
  }
  sampled = now;
  cluster.revision = revision;
}

// Each alarm is in the status as "memberID:83 alarm:NOSPACE".
const alarmsOf = (status) =>
  (status.errors ?? []).flatMap((text) => {
    const found = /memberID:(\d+) alarm:(\w+)/.exec(text);
    return found ? [{ member: found[1], type: found[2] }] : [];
  });

async function ask() {
  const { header, members } = await call("cluster/member/list", {}, { seconds: 4 });
  const after = await Promise.all(
    members.map(async (member) => ({ ...member, status: await statusOf(member) })),
  );
  if (cluster.known) compare(cluster.members, after);
  const answers = after.flatMap(({ status }) => status ?? []);
  const own = after.find(({ ID }) => ID === header.member_id)?.status ?? answers[0];
  cluster.members = after.sort((one, other) => one.name.localeCompare(other.name));
  cluster.own = header.member_id;
  cluster.term = Number(header.raft_term);
  const leader = own?.leader ?? "0";
  if (cluster.known && leader !== cluster.leader) {
    if (leader === "0") note("there is no leader", "bad");
    else note(`${nameOf(leader)} leads since term ${cluster.term}`, "lead");
  }
  cluster.leader = leader;
  cluster.alarms = own ? alarmsOf(own) : [];
  cluster.quota = Number(own?.dbSizeQuota ?? 0);
  if (own) sample(Math.max(...answers.map((status) => Number(status.header.revision))));
  cluster.known = true;
  cluster.away = false;
}

export async function refresh() {
  try {
    await ask();
  } catch (error) {
    cluster.away = error.code === 14;
  }
  for (const changed of observers) changed();
}

export async function follow() {
  for (;;) {
    if (!document.hidden && !login.open) await refresh();
    await new Promise((resolve) => setTimeout(resolve, PAUSE));
  }
}
