// The dialog that puts a key, or the keys under a prefix, back to a revision.
//
// It follows the rules of `eskerctl undo` (esker/ctl/undo/), but reads each side in one request and
// leaves retries to the user. For more keys, it shows the eskerctl command.

import { call, range } from "../lib/api.js";
import { fromBase64, keyText, prefixEnd, textOf } from "../lib/bytes.js";
import { confirm, tell } from "../lib/dialog.js";
import { h, render } from "../lib/dom.js";
import { count, plural } from "../lib/format.js";

const KEYS_MAX = 1000;
const KEYS_SHOWN = 5;
const BATCH_KEYS = 128;
const BATCH_BYTES = 1 << 20;
const EXPIRED = "its lease has expired";
const LEASED = "it had a lease, and may be a released lock";
const HELD = "it has a lease, and may be a lock that is held";

// The equivalent command, with the key quoted for bash.
function command({ key, exact, rev }) {
  const text = textOf(key) ?? "";
  const escaped = [...key].map((
    byte,
  ) => (byte < 32 || byte > 126 || byte === 39 || byte === 92
    ? `\\x${byte.toString(16).padStart(2, "0")}`
    : String.fromCharCode(byte))
  );
  const argument = /^[\w/.:-]+$/.test(text) ? text : `$'${escaped.join("")}'`;
  return `eskerctl undo ${key.length ? argument : "--all"}${exact ? " --exact" : ""} --to ${rev}`;
}

async function read(scope, revision) {
  const { key, exact } = scope;
  const { kvs = [], more } = await range(
    key.length ? key : new Uint8Array([0]),
    exact ? null : prefixEnd(key),
    { revision, limit: KEYS_MAX },
  );
  if (more) {
    throw new Error(`the console compares up to ${count(KEYS_MAX)} keys. Run: ${command(scope)}`);
  }
  return new Map(kvs.map((kv) => [kv.key, kv]));
}

const isSame = (one, other) =>
  Boolean(one) === Boolean(other) && one?.value === other?.value && one?.lease === other?.lease;

// Return the changes, deletes first, and the keys that are skipped: those whose lease has expired,
// and those that were deleted or created while it lives on. Each is {key, was, now}.
async function plan(scope) {
  const [old, current] = await Promise.all([read(scope, scope.rev), read(scope, 0)]);
  const keys = new Set([...old.keys(), ...current.keys()]);
  const differing = [...keys].map((key) => ({ key, was: old.get(key), now: current.get(key) }))
    .filter(({ was, now }) => !isSame(was, now));
  const dead = new Set();
  for (const ID of new Set(differing.map(({ was }) => was?.lease).filter(Boolean))) {
    if (Number((await call("lease/timetolive", { ID })).TTL) < 0) dead.add(ID);
  }
  const isUnsafe = ({ was, now }) =>
    was?.lease && (dead.has(was.lease) || was.create_revision !== now?.create_revision);
  const isHeld = ({ was, now }) => now?.lease && was?.create_revision !== now.create_revision;
  const others = differing.filter((change) => !isUnsafe(change));
  const changes = others.filter((change) => !isHeld(change));
  const skipped = differing.filter(isUnsafe).filter(({ was, now }) =>
    !(now && now.value === was.value)
  );
  return {
    changes: [...changes.filter(({ was }) => !was), ...changes.filter(({ was }) => was)],
    expired: skipped.filter(({ was }) => dead.has(was.lease)),
    leased: skipped.filter(({ was }) => !dead.has(was.lease)),
    held: others.filter(isHeld),
  };
}

function batches(changes) {
  const all = [];
  let bytes = Infinity;
  for (const change of changes) {
    const size = (3 * change.key.length + (change.was?.value?.length ?? 0)) * 0.75;
    if (bytes + size > BATCH_BYTES || all.at(-1).length === BATCH_KEYS) {
      all.push([]);
      bytes = 0;
    }
    all.at(-1).push(change);
    bytes += size;
  }
  return all;
}

// Write a batch, and return its changes whose keys another client has written since the preview.
// It is safe to call again after an error.
async function write(batch) {
  if (!batch.length) return [];
  const { succeeded, responses } = await call("kv/txn", {
    compare: batch.map(({ key, now }) => ({
      key,
      target: "MOD",
      result: "EQUAL",
      mod_revision: now?.mod_revision ?? 0,
    })),
    success: batch.map((
      { key, was },
    ) => (was
      ? { request_put: { key, value: was.value, lease: was.lease } }
      : { request_delete_range: { key } })
    ),
    failure: batch.map(({ key }) => ({ request_range: { key } })),
  });
  if (succeeded) return [];
  const found = responses.map(({ response_range }) => response_range.kvs?.[0]);
  const isUntouched = ({ now }, at) => found[at]?.mod_revision === now?.mod_revision;
  const skipped = batch.filter((change, at) =>
    !isUntouched(change, at) && !isSame(change.was, found[at])
  );
  return [...skipped, ...(await write(batch.filter(isUntouched)))];
}

// Only keys are shown, because values may be secrets.
function listed(title, changes) {
  if (!changes.length) return null;
  const names = changes.slice(0, KEYS_SHOWN).map(({ key }) =>
    h("li", { class: "mono" }, keyText(fromBase64(key)))
  );
  const more = changes.length > KEYS_SHOWN &&
    h("li", {}, `and ${count(changes.length - KEYS_SHOWN)} more`);
  return [h("h3", {}, title(plural(changes.length, "key"))), h("ul", {}, names, more)];
}

function preview(scope, { changes, expired, leased, held }, transactions) {
  const inUse = changes.filter(({ now }) => now?.lease).length;
  return [
    listed((keys) => `Restore ${keys}`, changes.filter(({ now }) => !now)),
    listed((keys) => `Overwrite ${keys}`, changes.filter(({ was, now }) => was && now)),
    listed((keys) => `Delete ${keys}`, changes.filter(({ was }) => !was)),
    listed((keys) => `Skip ${keys}: ${EXPIRED}`, expired),
    listed((keys) => `Skip ${keys}: ${LEASED}`, leased),
    listed((keys) => `Skip ${keys}: ${HELD}`, held),
    leased.length + held.length > 0 &&
    h("p", {}, `If these are not locks, run: ${command(scope)} --leased-keys`),
    inUse > 0 &&
    h(
      "p",
      {},
      `This changes ${plural(inUse, "key")} with a live lease, which a client may be using.`,
    ),
    transactions > 1 &&
    h("p", {}, `This takes ${transactions} transactions, so clients will see it partly done.`),
  ];
}

// `scope` is {key, exact, rev}: a prefix as bytes or, with `exact`, one key. Resolves to true once
// the keys have been put back.
export async function undo(scope) {
  const title = `Undo to revision ${count(scope.rev)}`;
  const explain = (text, fields) =>
    confirm({ title, text, fields, action: "OK", work: () => {} }).then(() => false);
  let changes, expired, leased, held;
  try {
    ({ changes, expired, leased, held } = await plan(scope));
  } catch (error) {
    const advice = error.message.includes("compacted")
      ? `. If you have a backup, run: ${command(scope)} --backup DESTINATION`
      : "";
    return explain(`Cannot undo: ${error.message}${advice}`);
  }
  const work = batches(changes);
  const body = h(
    "div",
    { class: "undo" },
    preview(scope, { changes, expired, leased, held }, work.length),
  );
  if (!changes.length && expired.length) {
    return explain(`To restore keys without their lease, run: ${command(scope)} --drop-leases`, [
      body,
    ]);
  }
  if (!changes.length && leased.length + held.length) {
    return explain("The console leaves these keys alone.", [body]);
  }
  if (!changes.length) {
    tell(`Nothing to undo: there is no difference since revision ${count(scope.rev)}.`);
    return false;
  }
  const skipped = [];
  let before;
  const apply = async () => {
    before ??= (await call("kv/range", { key: changes[0].key, count_only: true })).header.revision;
    for (; work.length; work.shift()) skipped.push(...(await write(work[0])));
    render(
      body,
      h(
        "p",
        {},
        `Put back ${count(changes.length - skipped.length)} of ${
          plural(changes.length, "key")
        }. To revert this, undo to revision ${count(before)}.`,
      ),
      listed((keys) => `Skipped ${keys}: it changed after the preview`, skipped),
      listed((keys) => `Skipped ${keys}: ${EXPIRED}`, expired),
      listed((keys) => `Skipped ${keys}: ${LEASED}`, leased),
      listed((keys) => `Skipped ${keys}: ${HELD}`, held),
    );
  };
  const text = scope.exact
    ? keyText(scope.key)
    : scope.key.length
    ? `The keys under ${keyText(scope.key)}`
    : "All keys";
  return confirm({
    title,
    text,
    action: "Undo",
    danger: true,
    fields: [body],
    work: apply,
    last: "Close",
  });
}
