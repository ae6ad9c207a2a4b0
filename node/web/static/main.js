// The application shell: navigation, login, theme and keyboard shortcuts.
//
// The URL fragment holds the view and its state, as in #data/registry/pods/?rev=12, so that it can
// be shared. A view is a class with `new View(root, path, query)`, `go(path, query)`, `close()`,
// and `keys`, which maps keyboard shortcuts to functions.

import { login } from "./lib/api.js";
import { cluster, follow, nameOf, observe, refresh } from "./lib/cluster.js";
import { askLogin } from "./lib/dialog.js";
import { h, render } from "./lib/dom.js";
import { clock, count } from "./lib/format.js";
import { source } from "./lib/source.js";
import { ClusterView } from "./views/cluster.js";
import { DataView } from "./views/data.js";
import { JobsView } from "./views/jobs.js";
import { NowView } from "./views/now.js";
import { SpaceView } from "./views/space.js";
import { TopView } from "./views/top.js";

// A file has no members, and nothing happens in it.
const VIEWS = source.kind === "file" ? { space: SpaceView, data: DataView } : {
  cluster: ClusterView,
  space: SpaceView,
  data: DataView,
  now: NowView,
  top: TopView,
  jobs: JobsView,
};
const [HOME] = Object.keys(VIEWS);
const THEMES = ["system", "light", "dark"];

const top = document.getElementById("top");
const banner = document.getElementById("banner");
const root = document.getElementById("view");
let shown = { name: "", view: null };
let crash = "";

function parse() {
  const [place, query = ""] = location.hash.slice(1).split("?");
  const [name, ...path] = place.split("/");
  return {
    name: name in VIEWS ? name : HOME,
    path: path.join("/"),
    query: new URLSearchParams(query),
  };
}

function show({ fresh = false } = {}) {
  const { name, path, query } = parse();
  if (name === shown.name && !fresh) {
    shown.view.go(path, query);
  } else {
    shown.view?.close();
    root.replaceChildren();
    root.className = name;
    shown = { name, view: new VIEWS[name](root, path, query) };
    document.title = `${name} · esker`;
  }
  showTop();
}

const theme = () => localStorage.getItem("theme") ?? "system";

function nextTheme() {
  localStorage.setItem("theme", THEMES[(THEMES.indexOf(theme()) + 1) % THEMES.length]);
  document.documentElement.dataset.theme = theme();
  showTop();
}

function user() {
  if (!login.token) {
    return source.user &&
      h("span", { title: "The user that eskerctl has logged in as" }, source.user);
  }
  const leave = () => {
    login.logOut();
    location.reload();
  };
  return h("button", { class: "quiet", title: "Log out", onclick: leave }, login.name);
}

function state() {
  if (source.kind === "file") return ["", `${source.name}, read-only`];
  if (cluster.problem) return ["bad", "not updating"];
  if (!cluster.updated) return ["", "connecting"];
  if (cluster.leader === "0") return ["bad", "no leader"];
  const away = cluster.members.some(({ status }) => !status);
  return [
    away || cluster.alarms.length ? "warn" : "good",
    `${source.kind === "etcd" ? "etcd " : ""}${nameOf(cluster.own)}`,
  ];
}

// Reasons why the page may be wrong or stale.
function warnings() {
  const found = crash ? [`The console hit an internal error: ${crash}. Reload the page.`] : [];
  if (cluster.problem) {
    const age = cluster.updated ? ` Last updated at ${clock(cluster.updated)}.` : "";
    found.push(`Cannot refresh: ${cluster.problem}.${age}`);
  } else if (cluster.updated && cluster.leader === "0" && shown.name !== "cluster") {
    found.push("This member has no leader, so the data on this page may be out of date.");
  }
  return found;
}

function crashed(error) {
  // The browser also sends an event without an error for harmless ResizeObserver notices.
  if (!error) return;
  crash = error.message ?? String(error);
  showBanner();
}

function showBanner() {
  document.body.classList.toggle("stale", Boolean(cluster.problem));
  render(banner, warnings().map((text) => h("p", {}, text)));
}

function showTop() {
  showBanner();
  const [kind, text] = state();
  const tabs = Object.keys(VIEWS).map((name, at) =>
    h(
      "a",
      {
        href: `#${name}`,
        "aria-current": name === shown.name && "page",
        title: `Shortcut: ${at + 1}`,
      },
      name[0].toUpperCase() + name.slice(1),
    )
  );
  render(
    top,
    h("a", { class: "brand", href: `#${HOME}`, "aria-label": "esker" }, ridge(), "esker"),
    h("nav", { "aria-label": "Views" }, tabs),
    h(
      "div",
      { class: "where" },
      cluster.updated &&
        h("span", { class: "revision", title: "Current revision" }, count(cluster.revision)),
      h("span", { class: `state ${kind}`, title: "Where the data comes from" }, text),
      user(),
      h("button", { class: "quiet theme", title: "Change the theme", onclick: nextTheme }, theme()),
    ),
  );
}

const ridge = () =>
  h(
    "svg",
    { viewBox: "0 0 32 32", "aria-hidden": "true" },
    h("path", { d: "M3 24c5 0 5-6 10-6s4-9 9-9 4 5 7 5" }),
  );

function pressed(event) {
  const typing = event.target.closest?.("input, textarea, select, dialog");
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (typing) {
    if (event.key === "Escape") event.target.blur();
    return;
  }
  const name = Object.keys(VIEWS)[Number(event.key) - 1];
  const action = name ? () => (location.hash = name) : shown.view?.keys?.[event.key];
  if (action) {
    event.preventDefault();
    action();
  }
}

document.documentElement.dataset.theme = theme();
// Under eskerctl, the credentials are those of its command line.
login.needed = () =>
  source.kind === "member" &&
  askLogin(async () => {
    await refresh();
    show({ fresh: true });
  });
addEventListener("error", ({ error }) => crashed(error));
addEventListener("unhandledrejection", ({ reason }) => crashed(reason));
addEventListener("hashchange", () => show());
addEventListener("keydown", pressed);
observe(showTop);
follow();
show();
