// The table of prefix quotas in the Space view, and the dialogs that change them.

import { call } from "./api.js";
import { fromBase64, keyText, toAddress, toBase64, toBytes } from "./bytes.js";
import { confirm, field } from "./dialog.js";
import { h } from "./dom.js";
import { count, percent, share, size } from "./format.js";

const PATH = "maintenance/quota/prefix";
const MB = 1e6;
// As in the alert EskerPrefixQuotaNearlyUsed.
const NEARLY_USED = 0.8;

export class PrefixQuotas {
  // `changed()` is called when there is something new to show.
  constructor(changed) {
    this.changed = changed;
    this.quotas = [];
  }

  async load() {
    if (this.loading) return;
    this.loading = true;
    try {
      this.quotas = (await call(PATH, {})).prefixes ?? [];
      this.problem = "";
    } catch (error) {
      this.problem = error.message === "permission denied"
        ? "Only root can see them."
        : `They cannot be read: ${error.message}.`;
    }
    this.loading = false;
    this.changed();
  }

  // `prefix` is proposed for a new quota.
  section(prefix) {
    const heads = ["Prefix", "Live data", "Keys", ""].map((text) =>
      h("th", { scope: "col" }, text)
    );
    const table = h(
      "table",
      { class: "members" },
      h("thead", {}, h("tr", {}, heads)),
      h("tbody", {}, this.quotas.map((quota) => this.row(quota))),
    );
    return h(
      "section",
      { class: "prefix-quotas" },
      h(
        "header",
        {},
        h("h2", {}, "Quotas for prefixes"),
        !this.problem && h("button", { onclick: () => this.askSet(prefix) }, "Limit a prefix"),
      ),
      !this.problem && this.quotas.length ? table : h(
        "p",
        { class: "empty" },
        this.problem ||
          "None. A quota stops one client from filling the database for all others.",
      ),
    );
  }

  row(quota) {
    const bytes = fromBase64(quota.prefix);
    const prefix = keyText(bytes);
    return h(
      "tr",
      {},
      h(
        "th",
        { scope: "row" },
        h("a", { href: `#space/${toAddress(bytes)}` }, prefix),
        quota.counting && h("small", {}, "still counting"),
      ),
      h("td", {}, meter(quota.used_bytes, quota.max_bytes, size)),
      h(
        "td",
        {},
        quota.max_keys ? meter(quota.used_keys, quota.max_keys, count) : count(quota.used_keys),
      ),
      h(
        "td",
        {},
        h("button", { onclick: () => this.askSet(prefix, quota) }, "Change"),
        " ",
        h("button", { onclick: () => this.askRemove(prefix, quota) }, "Remove"),
      ),
    );
  }

  askSet(prefix, quota) {
    const name = h("input", {
      name: "prefix",
      required: true,
      value: prefix,
      disabled: Boolean(quota),
    });
    const megabytes = h("input", {
      name: "size",
      type: "number",
      min: 1 / MB,
      max: 34359,
      step: "any",
      required: true,
      value: quota ? String(quota.max_bytes / MB) : "",
    });
    const keys = h("input", { name: "keys", type: "number", min: 1, value: quota?.max_keys ?? "" });
    return confirm({
      title: "Limit the live data under a prefix?",
      text: "Writes that would exceed the limit are rejected. " +
        "Deletes and all other keys are unaffected.",
      action: "Set the quota",
      fields: [
        field("Prefix", name),
        field("Quota in MB", megabytes),
        field("Maximum number of keys (optional)", keys),
      ],
      work: () =>
        this.change({
          action: "SET",
          prefix: quota?.prefix ?? toBase64(toBytes(name.value)),
          max_bytes: String(Math.round(megabytes.value * MB)),
          max_keys: String(Number(keys.value)),
        }),
    });
  }

  askRemove(prefix, quota) {
    return confirm({
      title: `Remove the quota of ${prefix}?`,
      text: "Its keys are kept, and can then grow until the database is full.",
      action: "Remove the quota",
      work: () => this.change({ action: "RESET", prefix: quota.prefix }),
    });
  }

  async change(request) {
    this.quotas = (await call(PATH, request)).prefixes ?? [];
    this.changed();
    // The section moves when the first quota is set or the last one is removed.
    document.querySelector(".prefix-quotas")?.scrollIntoView({ block: "center" });
  }
}

function meter(usedText, limitText, format) {
  const [used, limit] = [Number(usedText ?? 0), Number(limitText)];
  const width = `${(share(used, limit) * 100).toFixed(1)}%`;
  return h(
    "span",
    { class: "meter" },
    h(
      "span",
      { class: "track" },
      h("span", { class: used > limit * NEARLY_USED ? "fill bad" : "fill", style: { width } }),
    ),
    h(
      "span",
      {},
      format(used),
      h(
        "small",
        {},
        ` ${used > limit ? "over the quota" : percent(used, limit)} of ${format(limit)}`,
      ),
    ),
  );
}
