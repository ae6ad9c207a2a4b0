// Dialogs to write and delete a key. Both fail if another client has changed it meanwhile.

import { call } from "../lib/api.js";
import { fromBase64, keyText, textOf, toBase64, toBytes } from "../lib/bytes.js";
import { confirm, field } from "../lib/dialog.js";
import { h } from "../lib/dom.js";

async function write(key, seen, operation) {
  const compare = [{ key: toBase64(key), target: "MOD", result: "EQUAL", mod_revision: seen }];
  const { succeeded } = await call("kv/txn", { compare, success: [operation] });
  if (!succeeded) {
    throw new Error("Another client has changed this key. Close this dialog to see the new value.");
  }
}

// Edit `kv`, or create a key under the prefix `start`. Resolves to the key, or null.
export async function edit({ kv, start }) {
  const key = kv && fromBase64(kv.key);
  const name = kv ? null : h("input", {
    class: "mono",
    required: true,
    value: textOf(start) ?? "",
    autocomplete: "off",
    spellcheck: "false",
  });
  const value = h("textarea", { spellcheck: "false", "aria-label": "Value" });
  value.value = kv ? textOf(fromBase64(kv.value)) : "";
  let written = key;
  const done = await confirm({
    title: kv ? "Edit value" : "New key",
    text: kv && keyText(key),
    action: "Save",
    fields: [name && field("Key", name), field("Value", value)],
    work: () => {
      written = key ?? toBytes(name.value);
      const request_put = {
        key: toBase64(written),
        value: toBase64(toBytes(value.value)),
        ignore_lease: Boolean(kv),
      };
      return write(written, kv?.mod_revision ?? 0, { request_put });
    },
  });
  return done ? written : null;
}

export function remove(kv) {
  return confirm({
    title: "Delete this key?",
    text: keyText(fromBase64(kv.key)),
    action: "Delete",
    danger: true,
    work: () =>
      write(fromBase64(kv.key), kv.mod_revision, { request_delete_range: { key: kv.key } }),
  });
}
