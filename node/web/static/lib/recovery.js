// The steps of the dialogs that reclaim space. Each is safe to repeat.

import { call, job } from "./api.js";
import { cluster, nameOf, refresh } from "./cluster.js";
import { count } from "./format.js";

const compacting = (revision) => `Compact the history up to revision ${count(revision)}`;

export const compact = (revision = cluster.revision) => ({
  text: compacting(revision),
  async work() {
    try {
      await call("kv/compaction", { revision, physical: true }, { seconds: 3600 });
    } catch (error) {
      // Auto-compaction got there first.
      if (!error.message.includes("has been compacted")) throw error;
    }
  },
});

export const disarm = () => ({
  text: "Disarm the alarm",
  async work() {
    await refresh();
    for (const { member, type } of cluster.alarms.filter((alarm) => alarm.type === "NOSPACE")) {
      await call("maintenance/alarm", { action: "DEACTIVATE", memberID: member, alarm: type });
    }
  },
});

// The steps of `eskerctl space recover`. All but the first and the last defragment a member.
export async function recover() {
  const { revision, order } = await job("plan");
  return [
    { text: compacting(revision), work: () => job("compact", { revision }) },
    ...order.map((member) => ({
      text: `Defragment ${nameOf(member)}`,
      work: () => job("defragment", { member }),
    })),
    { text: "Disarm the alarm and write a test key", work: () => job("reopen") },
  ];
}
