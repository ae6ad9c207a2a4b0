// Lists the keys below a prefix like the files of a folder, without reading all of them: when a
// folder begins, the next request starts behind it.

import { call, range } from "./api.js";
import { fromBase64, join, keyText, prefixEnd, startsWith, toBase64 } from "./bytes.js";

const SLASH = 47;
const PAGE = 50;
export const ROWS = 100;
const SEARCHED = 5000;
const SEARCHED_AT_ONCE = 50000;
const FOUND = 200;
const COUNTED = 100;

const options = (rev) => ({ keys_only: true, serializable: true, ...(rev && { revision: rev }) });

// The prefix of the folder that has `key`, or null if the key is not in a folder below `prefix`.
export function folderOf(key, prefix) {
  let at = prefix.length;
  while (key[at] === SLASH) at++;
  const end = key.indexOf(SLASH, at);
  return end < 0 ? null : key.slice(0, end + 1);
}

// Up to ROWS folders and keys from `start` on: {rows, next, revision}. `next` is where the rest begins, or
// null. A row is {folder} or {key, kv}.
export async function list(prefix, { start = prefix, rev, signal }) {
  const end = prefixEnd(prefix);
  const rows = [];
  let revision;
  let next = start.length ? start : new Uint8Array([0]);
  while (next && rows.length < ROWS) {
    const answer = await range(next, end, { ...options(rev), limit: PAGE }, { signal });
    revision ??= Number(answer.header.revision);
    const kvs = answer.kvs ?? [];
    let folder = null;
    let key = null;
    for (const kv of kvs) {
      key = fromBase64(kv.key);
      if (folder && startsWith(key, folder)) continue;
      folder = folderOf(key, prefix);
      rows.push(folder ? { folder } : { key, kv });
    }
    if (!answer.more) next = null;
    else next = folder ? prefixEnd(folder) : join(key, new Uint8Array([0]));
  }
  return { rows, next, revision };
}

// Add the number of keys to each folder, with one request for many of them.
export async function countFolders(rows, signal) {
  const folders = rows.filter(({ folder, count }) => folder && count === undefined);
  for (let at = 0; at < folders.length; at += COUNTED) {
    const part = folders.slice(at, at + COUNTED);
    const success = part.map(({ folder }) => ({
      request_range: { key: toBase64(folder), range_end: toBase64(prefixEnd(folder)), count_only: true },
    }));
    const { responses } = await call("kv/txn", { success }, { signal });
    part.forEach((row, index) => {
      row.count = Number(responses[index].response_range.count ?? 0);
    });
  }
}

// Look for keys below `prefix` that contain `text`. Reads up to SEARCHED_AT_ONCE keys, and returns
// {rows, next, revision, seen} like `list`.
export async function search(prefix, text, { start = prefix, rev, signal, progress }) {
  const end = prefixEnd(prefix);
  const wanted = text.toLowerCase();
  const rows = [];
  let revision;
  let next = start.length ? start : new Uint8Array([0]);
  let seen = 0;
  while (next && rows.length < FOUND && seen < SEARCHED_AT_ONCE) {
    const answer = await range(next, end, { ...options(rev), limit: SEARCHED }, { signal });
    revision ??= Number(answer.header.revision);
    for (const kv of answer.kvs ?? []) {
      const key = fromBase64(kv.key);
      next = key;
      seen++;
      if (keyText(key.subarray(prefix.length)).toLowerCase().includes(wanted)) rows.push({ key, kv });
      if (rows.length === FOUND) break;
    }
    const more = answer.more || rows.length === FOUND;
    next = more ? join(next, new Uint8Array([0])) : null;
    progress?.(seen);
  }
  return { rows, next, revision, seen };
}
