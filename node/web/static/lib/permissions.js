// The current user's permissions. The cluster enforces them; the page only uses them to hide
// actions that would fail.

import { call, login } from "./api.js";
import { fromBase64, prefixEnd } from "./bytes.js";
import { source } from "./source.js";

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

class Permissions {
  constructor(all, ranges) {
    this.all = all;
    this.ranges = ranges;
  }

  // Whether the user may "read" or "write" every key in [start, end).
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

  // The readable ranges, which the Data view starts from.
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
  if (source.kind === "file") {
    return new Permissions(false, [{ actions: ["read"], start: new Uint8Array(), end: OPEN }]);
  }
  if (!login.name) return new Permissions(true, []);
  const { roles = [] } = await call("auth/user/get", { name: login.name });
  if (roles.includes("root")) return new Permissions(true, []);
  const responses = await Promise.all(roles.map((role) => call("auth/role/get", { role })));
  return new Permissions(false, responses.flatMap(({ perm = [] }) => perm.map(rangeOf)));
}

// Permissions are fetched once per login.
export function permissions() {
  if (loading === null || token !== login.token) {
    token = login.token;
    loading = load().catch((error) => {
      loading = null;
      throw error;
    });
  }
  return loading;
}
