// The history that a member keeps of itself; see node/member/history.py. etcd keeps none.

import { debugHistory } from "./api.js";
import { source } from "./source.js";

export const hasHistory = source.kind === "member" || source.kind === "esker";

// Return {hour, day}: lists of points, oldest first, with `time` in Unix seconds by this browser's
// clock. Throws ApiError.
export async function readHistory() {
  const { now, columns, hour, day } = await debugHistory();
  const offset = Date.now() / 1000 - now;
  const named = (values) => ({
    ...Object.fromEntries(columns.map((name, at) => [name, values[at]])),
    time: values[0] + offset,
  });
  return { hour: hour.map(named), day: day.map(named) };
}
