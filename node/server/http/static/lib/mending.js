// The steps that give space back. They are those of `eskerctl space recover`, and each of them may
// be repeated.

import { call } from "./api.js";
import { toBase64, toBytes } from "./bytes.js";
import { cluster, nameOf, refresh } from "./cluster.js";
import { count, size } from "./format.js";

const PROOF = toBase64(toBytes("eskerctl/space-recover"));
const HOUR = { seconds: 3600 };
const SETTLED = 1000;

export const compact = () => ({
  text: `Delete the history before revision ${count(cluster.revision)}`,
  async work() {
    try {
      await call("kv/compaction", { revision: cluster.revision, physical: true }, HOUR);
    } catch (error) {
      // The automatic compaction was faster.
      if (!error.message.includes("has been compacted")) throw error;
    }
    await deleted();
  },
});

// Wait until the size in use no longer falls on any member. Each member deletes the compacted rows
// by itself, and a defragmentation before that would copy the rows that are left.
async function deleted() {
  const members = cluster.members.filter(({ status }) => status);
  const inUse = () =>
    Promise.all(
      members.map(async ({ ID }) =>
        Number((await call("maintenance/member/status", { ID })).dbSizeInUse),
      ),
    );
  for (let before = await inUse(), now; ; before = now) {
    await new Promise((done) => setTimeout(done, SETTLED));
    now = await inUse();
    if (now.every((bytes, number) => bytes >= before[number])) return;
  }
}

// One step for each member, and the leader last.
export function defragment() {
  // Learners refuse to defragment.
  const members = cluster.members.filter(({ status }) => status && !status.isLearner);
  members.sort((one, other) => (one.ID === cluster.leader) - (other.ID === cluster.leader));
  return members.map(({ ID }) => ({
    text: `Return the free pages of ${nameOf(ID)} to the disk`,
    async work() {
      const bytes = async () => Number((await call("maintenance/member/status", { ID })).dbSize);
      const before = await bytes();
      await call("maintenance/member/defragment", { ID }, HOUR);
      return `${size(before)}, now ${size(await bytes())}`;
    },
  }));
}

export const disarm = () => ({
  text: "Disarm the alarm",
  async work() {
    await refresh();
    for (const { member, type } of cluster.alarms.filter((alarm) => alarm.type === "NOSPACE")) {
      await call("maintenance/alarm", { action: "DEACTIVATE", memberID: member, alarm: type });
    }
  },
});

const prove = {
  text: "Write a key, to prove that writes work",
  async work() {
    await call("kv/put", { key: PROOF, value: toBase64(toBytes("writable")) });
    await call("kv/deleterange", { key: PROOF });
  },
};

export const recover = () => [compact(), ...defragment(), disarm(), prove];
