// When revisions were written; see node/api/timeline.py. A sample is [Unix seconds, revision].

import { call } from "./api.js";
import { moment } from "./format.js";

const UNIMPLEMENTED = 12;
// A write is shown with one time if that is known to within this many seconds.
const PRECISE = 3;

// Return {samples, problem}. etcd and snapshot files may have no samples, which is no problem.
export async function readTimes() {
  try {
    return { samples: (await call("maintenance/times", {})).times.samples, problem: "" };
  } catch (error) {
    return {
      samples: [],
      problem: error.code === UNIMPLEMENTED
        ? ""
        : `Cannot read the times of revisions: ${error.message}.`,
    };
  }
}

// The times between which a revision was written, or null if they are unknown.
export function written(samples, revision) {
  const at = samples.findIndex(([, current]) => current >= Number(revision));
  return at > 0 ? [samples[at - 1][0], samples[at][0]] : null;
}

export function writtenText(samples, revision) {
  const [after, by] = written(samples, revision) ?? [];
  if (!by) return "";
  return by - after <= PRECISE ? moment(by) : `between ${moment(after)} and ${moment(by)}`;
}

// Add `since` and `until` to a space report and its findings, as esker/ctl/space_source.py does.
export function addTimes(report, samples) {
  for (const part of [report, ...report.findings]) {
    const [first, last] = [
      written(samples, part.first_revision),
      written(samples, part.last_revision),
    ];
    if (first && last) Object.assign(part, { since: first[0], until: last[1] });
  }
}
