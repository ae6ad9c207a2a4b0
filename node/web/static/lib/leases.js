// Leases with their keys.

import { call } from "./api.js";
import { fromBase64 } from "./bytes.js";

const SHOWN = 50;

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

// The leases that expire soonest: {total, shown: [{id, ttl, granted, keys}]}. Times are in seconds.
export async function readLeases() {
  const { leases = [] } = await call("lease/leases");
  return {
    total: leases.length,
    shown: await details(leases.slice(0, SHOWN)),
  };
}
