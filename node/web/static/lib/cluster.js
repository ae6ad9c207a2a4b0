// Cluster state shared by all views, polled every 1.5 seconds while the page is visible.

import { ApiError, call, debugVars, login } from "./api.js";
import { hex } from "./format.js";
import { source } from "./source.js";

const PAUSE = 1500;
const SAMPLE_SECONDS = 4;

// - `members`: each member with its `status`, or with the `error` that prevented reading it. A
//   member has no `name` until it has started. `repairs` counts its repairs, and `repairing` is
//   true during one.
// - `leader`: the leader's ID, or "0".
// - `alarms`: {member, type} of each alarm.
// - `events`: changes since the page was opened, newest first.
// - `samples`: for etcd, which keeps no history, an hour of points like those of history.js.
// - `updated`: the time of the last successful refresh, or null.
// - `problem`: why the last refresh failed. While it is set, all other fields are stale.
export const cluster = {
  members: [],
  own: "",
  leader: "0",
  term: 0,
  revision: 0,
  alarms: [],
  events: [],
  samples: [],
  updated: null,
  problem: "",
};

const observers = new Set();

// Call `changed()` after each refresh, successful or not. Returns a function to unsubscribe.
export function observe(changed) {
  observers.add(changed);
  return () => observers.delete(changed);
}

export const label = ({ name, ID }) => name || hex(ID);

export const nameOf = (id) => label(cluster.members.find(({ ID }) => ID === id) ?? { ID: id });

// The number of voting members: in total, reachable from this member, and needed for a quorum.
export function votes() {
  const voters = cluster.members.filter(({ isLearner }) => !isLearner);
  const healthy = voters.filter(({ status }) => status).length;
  return { total: voters.length, healthy, needed: Math.floor(voters.length / 2) + 1 };
}

// Whether the serving member is reachable and has a leader, so that its data is current.
export const isLive = () => !cluster.problem && cluster.leader !== "0";

// Call `recovered()` whenever the cluster becomes live again. Returns a function to unsubscribe.
export function observeRecovery(recovered) {
  let wasLive = isLive();
  return observe(() => {
    if (isLive() && !wasLive) recovered();
    wasLive = isLive();
  });
}

function note(text, kind = "") {
  cluster.events.unshift({ time: new Date(), text, kind });
  cluster.events.length = Math.min(cluster.events.length, 50);
}

async function withStatus(member) {
  try {
    return {
      ...member,
      status: await call("maintenance/member/status", { ID: member.ID }, { seconds: 4 }),
    };
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    return { ...member, error };
  }
}

function compare(before, after) {
  for (const member of after) {
    const old = before.find(({ ID }) => ID === member.ID);
    const name = label(member);
    if (!old && member.repairs) note(`${name} needs a fresh copy, and is being repaired`, "bad");
    else if (!old) note(`${name} was added to the cluster`);
    else if (old.repairing && !member.repairing) note(`${name} is repaired`, "good");
    else if (member.repairing) continue;
    else if (old.status && !member.status) note(`${name} is unreachable`, "bad");
    else if (!old.status && member.status) {
      note(`${name} ${old.name ? "is reachable again" : "has started"}`, "good");
    }
  }
  for (const old of before) {
    const isReplaced = after.some(({ repairs, peerURLs }) =>
      repairs && peerURLs[0] === old.peerURLs[0]
    );
    if (!isReplaced && !after.some(({ ID }) => ID === old.ID)) {
      note(`${label(old)} has left the cluster`);
    }
  }
}

let sampled = null;

function sample({ dbSize, dbSizeInUse }) {
  const now = { time: Date.now() / 1000, revision: cluster.revision };
  if (sampled && now.time < sampled.time + SAMPLE_SECONDS) return;
  if (sampled) {
    const revisions = Math.max(0, now.revision - sampled.revision) / (now.time - sampled.time);
    cluster.samples.push({
      time: now.time,
      revisions,
      in_use: Number(dbSizeInUse),
      file: Number(dbSize),
    });
    if (cluster.samples.length > 3600 / SAMPLE_SECONDS) cluster.samples.shift();
  }
  sampled = now;
}

// The status lists each alarm as "memberID:83 alarm:NOSPACE".
const alarmsOf = (status) =>
  (status.errors ?? []).flatMap((text) => {
    const found = /memberID:(\d+)\s+alarm:(\w+)/.exec(text);
    return found ? [{ member: found[1], type: found[2] }] : [];
  });

async function read() {
  const { header, members } = await call("cluster/member/list", {}, { seconds: 4 });
  const { repairs = {} } = await debugVars();
  const withRepairs = members.map((member) => {
    const { count = 0, active = false } = repairs[member.peerURLs?.[0]] ?? {};
    return { ...member, repairs: count, repairing: active };
  });
  return { header, members: await Promise.all(withRepairs.map(withStatus)) };
}

function update({ header, members }) {
  const own = members.find(({ ID }) => ID === header.member_id);
  if (!own) throw new ApiError("this member is not in the cluster");
  if (own.error) throw own.error;
  if (cluster.updated) compare(cluster.members, members);
  cluster.members = members.sort((one, other) =>
    !one.name - !other.name || label(one).localeCompare(label(other))
  );
  cluster.own = own.ID;
  cluster.term = Number(header.raft_term);
  const leader = own.status.leader ?? "0";
  if (cluster.updated && leader !== cluster.leader) {
    if (leader === "0") note("there is no leader", "bad");
    else note(`${nameOf(leader)} became leader in term ${cluster.term}`, "lead");
  }
  cluster.leader = leader;
  cluster.alarms = alarmsOf(own.status);
  cluster.revision = Math.max(...members.map(({ status }) => Number(status?.header.revision ?? 0)));
  if (source.kind === "etcd") sample(own.status);
  cluster.updated = new Date();
  cluster.problem = "";
}

async function refreshOnce() {
  try {
    update(await read());
  } catch (error) {
    cluster.problem = error.message;
    if (!(error instanceof ApiError)) reportError(error);
  }
  for (const changed of observers) {
    // A view that throws must not stop the other observers, or the polling.
    try {
      changed();
    } catch (error) {
      reportError(error);
    }
  }
}

let refreshing = Promise.resolve();

// Refreshes run in sequence, so that a slow response cannot overwrite a newer one.
export const refresh = () => (refreshing = refreshing.then(refreshOnce));

export async function follow() {
  if (source.kind === "file") {
    Object.assign(cluster, { revision: source.revision, leader: "", updated: new Date() });
    return;
  }
  document.addEventListener("visibilitychange", () => document.hidden || login.open || refresh());
  for (;;) {
    if (!document.hidden && !login.open) await refresh();
    await new Promise((resolve) => setTimeout(resolve, PAUSE));
  }
}
