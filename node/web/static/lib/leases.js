// Leases with their keys, and the locks and elections that use them.

import { call } from "./api.js";
import { fromBase64, keyText, prefixEnd, toBase64, toBytes } from "./bytes.js";
import { hex } from "./format.js";

const SHOWN = 50;
const QUEUE = 20;
const NAMES = 100;

// Fetch the details of these leases, one request each. Expired leases are skipped.
async function details(leases) {
  const responses = await Promise.all(
    leases.map(({ ID }) => call("lease/timetolive", { ID, keys: true })),
  );
  return responses
    .map(({ ID, TTL, grantedTTL, keys = [] }) => ({
      id: ID,
      ttl: Number(TTL ?? 0),
      granted: Number(grantedTTL ?? 1),
      keys: keys.map(fromBase64),
    }))
    .filter(({ ttl }) => ttl >= 0);
}

// The leases that expire soonest: {total, complete, shown: [{id, ttl, granted, keys}]}. Times are
// in seconds. `complete` is true if there are no other leases.
export async function readLeases() {
  const { leases = [] } = await call("lease/leases");
  return {
    total: leases.length,
    complete: leases.length <= SHOWN,
    shown: await details(leases.slice(0, SHOWN)),
  };
}

// Yield all leases in batches.
export async function* allLeases() {
  const { leases = [] } = await call("lease/leases");
  for (let at = 0; at < leases.length; at += SHOWN) yield details(leases.slice(at, at + SHOWN));
}

// The names of the locks and elections that use these leases. Both are queues of keys such as
// `name/694d5765fc71500b`, where the suffix is the client's lease ID.
export const namesOf = (leases) =>
  leases.flatMap(({ id, keys }) => {
    const end = `/${hex(id)}`;
    return keys.map(keyText).flatMap((
      key,
    ) => (key.endsWith(end) && !key.includes("\\") ? key.slice(0, -end.length) : []));
  });

// The queues of the first NAMES entries of `names`. The oldest key in a queue holds the lock. Names
// with an empty queue are removed from the set.
export async function claimsOf(names) {
  if (!names.size) return [];
  const wanted = [...names].sort().slice(0, NAMES);
  const success = wanted.map((name) => {
    const prefix = toBytes(`${name}/`);
    return {
      request_range: {
        key: toBase64(prefix),
        range_end: toBase64(prefixEnd(prefix)),
        sort_target: "CREATE",
        sort_order: "ASCEND",
        limit: QUEUE,
      },
    };
  });
  const { responses } = await call("kv/txn", { success });
  return wanted.flatMap((name, at) => {
    const { kvs = [], count } = responses[at].response_range;
    if (!kvs.length) names.delete(name);
    return kvs.length ? { name, queue: kvs, total: Number(count) } : [];
  });
}
