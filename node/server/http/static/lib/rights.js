// The keys that the present user may read and write. The cluster checks each request itself; the
// page only uses this to offer what will work.

import { call, login } from "./api.js";
import { fromBase64, prefixEnd } from "./bytes.js";

const OPEN = new Uint8Array([0]);
const KINDS = { READ: ["read"], WRITE: ["write"], READWRITE: ["read", "write"] };

let loading = null;
let token = null;

function compare(one, other) {
  for (let at = 0; at < Math.min(one.length, other.length); at++) {
    if (one[at] !== other[at]) return one[at] - other[at];
  }
  return one.length - other.length;
}

const isOpen = (end) => end.length === 1 && end[0] === 0;

class Rights {
  constructor(all, ranges) {
    this.all = all;
    this.ranges = ranges;
  }

  // Whether the user may do this ("read" or "write") with all keys of [start, end).
  may(action, start, end) {
    if (this.all) return true;
    return this.ranges.some(
      (range) =>
        range.actions.includes(action) &&
        compare(range.start, start) <= 0 &&
        (isOpen(range.end) || (!isOpen(end) && compare(end, range.end) <= 0)),
    );
  }

  mayKey(action, key) {
    return this.may(action, key, new Uint8Array([...key, 0]));
  }

  mayPrefix(action, prefix) {
    return this.may(action, prefix.length ? prefix : OPEN, prefixEnd(prefix));
  }

  // The ranges that the user may read, for the start of the data view.
  readable() {
    return this.ranges.filter(({ actions }) => actions.includes("read"));
  }
}

function rangeOf({ permType = "READ", key, range_end: end }) {
  const start = fromBase64(key);
  const single = !end;
  return {
    actions: KINDS[permType] ?? [],
    start,
    end: single ? new Uint8Array([...start, 0]) : fromBase64(end),
    single,
  };
}

async function load() {
  if (!login.token) return new Rights(true, []);
  const { roles = [] } = await call("auth/user/get", { name: login.name });
  if (roles.includes("root")) return new Rights(true, []);
  const answers = await Promise.all(roles.map((role) => call("auth/role/get", { role })));
  return new Rights(false, answers.flatMap(({ perm = [] }) => perm.map(rangeOf)));
}

// The rights are read once for each login.
export function rights() {
  if (loading === null || token !== login.token) {
    token = login.token;
    loading = load().catch((error) => {
      loading = null;
      throw error;
    });
  }
  return loading;
}
