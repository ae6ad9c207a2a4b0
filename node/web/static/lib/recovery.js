// The steps that reclaim space, as in `eskerctl space recover`. Each is safe to repeat.

import { call } from "./api.js";
import { toBase64, toBytes } from "./bytes.js";
import { cluster, nameOf, refresh } from "./cluster.js";
import { count, size } from "./format.js";

const PROOF = toBase64(toBytes("eskerctl/space-recover"));
const HOUR = { seconds: 3600 };
const SETTLED = 1000;

export const compact = () => ({
  text: `Compact the history up to revision ${count(cluster.revision)}`,
  async work() {
    try {
      await call("kv/compaction", { revision: cluster.revision, physical: true }, HOUR);
    } catch (error) {
      // Auto-compaction got there first.
      if (!error.message.includes("has been compacted")) throw error;
    }
    await deleted();
  },
});

// Wait until the in-use size has stopped shrinking on every member. Members delete compacted rows
// in the background, and defragmenting any earlier would copy the remaining ones.
async function deleted() {
  const members = cluster.members.filter(({ status }) => status);
  const inUse = () =>
    Promise.all(
      members.map(async ({ ID }) =>
        Number((await call("maintenance/member/status", { ID })).dbSizeInUse)
      ),
    );
  for (let before = await inUse(), now;; before = now) {
    await new Promise((done) => setTimeout(done, SETTLED));
    now = await inUse();
    if (now.every((bytes, number) => bytes >= before[number])) return;
  }
}

// One step per member, leader last.
export function defragment() {
  // Learners reject defragmentation.
  const members = cluster.members.filter(({ status }) => status && !status.isLearner);
  members.sort((one, other) => (one.ID === cluster.leader) - (other.ID === cluster.leader));
  return members.map(({ ID }) => ({
    text: `Defragment ${nameOf(ID)}`,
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
  text: "Write a test key",
  async work() {
    await call("kv/put", { key: PROOF, value: toBase64(toBytes("writable")) });
    await call("kv/deleterange", { key: PROOF });
  },
};

export const recover = () => [compact(), ...defragment(), disarm(), prove];
