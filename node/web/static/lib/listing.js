// Lists the keys under a prefix like a directory. To avoid reading every key, the next request
// skips past the folder that the previous one ended in.

import { call, range } from "./api.js";
import { fromBase64, join, keyText, prefixEnd, startsWith, toBase64 } from "./bytes.js";

const SLASH = 47;
const PAGE = 50;
export const ROWS = 100;
const SEARCHED = 5000;
const SCAN_MAX = 50000;
const FOUND = 200;
const COUNTED = 100;

const options = (rev) => ({ keys_only: true, serializable: true, ...(rev && { revision: rev }) });

// The subfolder of `prefix` that contains `key`, or null if the key is a direct child.
export function folderOf(key, prefix) {
  let at = prefix.length;
  while (key[at] === SLASH) at++;
  const end = key.indexOf(SLASH, at);
  return end < 0 ? null : key.slice(0, end + 1);
}

// Up to ROWS folders and keys, from `start`: {rows, next, revision}. `next` is where to continue,
// or null. A row is {folder} or {key, kv}.
export async function list(prefix, { start = prefix, rev, signal }) {
  const end = prefixEnd(prefix);
  const rows = [];
  let revision;
  let next = start.length ? start : new Uint8Array([0]);
  while (next && rows.length < ROWS) {
    const response = await range(next, end, { ...options(rev), limit: PAGE }, { signal });
    revision ??= Number(response.header.revision);
    const kvs = response.kvs ?? [];
    let folder = null;
    let key = null;
    for (const kv of kvs) {
      key = fromBase64(kv.key);
      if (folder && startsWith(key, folder)) continue;
      folder = folderOf(key, prefix);
      rows.push(folder ? { folder } : { key, kv });
    }
    if (!response.more) next = null;
    else next = folder ? prefixEnd(folder) : join(key, new Uint8Array([0]));
  }
  return { rows, next, revision };
}

// Set each folder's key count, batching many folders per request.
export async function countFolders(rows, signal) {
  const folders = rows.filter(({ folder, count }) => folder && count === undefined);
  for (let at = 0; at < folders.length; at += COUNTED) {
    const part = folders.slice(at, at + COUNTED);
    const success = part.map(({ folder }) => ({
      request_range: {
        key: toBase64(folder),
        range_end: toBase64(prefixEnd(folder)),
        count_only: true,
      },
    }));
    const { responses } = await call("kv/txn", { success }, { signal });
    part.forEach((row, index) => {
      row.count = Number(responses[index].response_range.count ?? 0);
    });
  }
}

// Find keys under `prefix` that contain `text`. Scans up to SCAN_MAX keys, and returns
// {rows, next, revision, seen} like `list`.
export async function search(prefix, text, { start = prefix, rev, signal, progress }) {
  const end = prefixEnd(prefix);
  const wanted = text.toLowerCase();
  const rows = [];
  let revision;
  let next = start.length ? start : new Uint8Array([0]);
  let seen = 0;
  while (next && rows.length < FOUND && seen < SCAN_MAX) {
    const response = await range(next, end, { ...options(rev), limit: SEARCHED }, { signal });
    revision ??= Number(response.header.revision);
    for (const kv of response.kvs ?? []) {
      const key = fromBase64(kv.key);
      next = key;
      seen++;
      if (keyText(key.subarray(prefix.length)).toLowerCase().includes(wanted)) {
        rows.push({ key, kv });
      }
      if (rows.length === FOUND) break;
    }
    const more = response.more || rows.length === FOUND;
    next = more ? join(next, new Uint8Array([0])) : null;
    progress?.(seen);
  }
  return { rows, next, revision, seen };
}
