// A client for the JSON API of the member or the `eskerctl ui` that served this page.

import { toBase64 } from "./bytes.js";
import { source } from "./source.js";

const BASE = new URL("../v3/", document.baseURI);
const NOT_LOGGED_IN = ["etcdserver: invalid auth token", "etcdserver: user name is empty"];
const EXPLAINED = new Map([
  ...NOT_LOGGED_IN.map((message) => [message, "you are not logged in"]),
  [
    "etcdserver: rpc not supported for learner",
    "this member is a learner, so open the console of a voting member",
  ],
]);

export class ApiError extends Error {
  constructor(message, code) {
    super(message.replace(/^(etcdserver: )?(mvcc|auth|etcdserver): /, ""));
    this.code = code;
  }
}

// The current user. The token is kept until the tab is closed.
export const login = {
  get name() {
    return sessionStorage.getItem("user") ?? source.user;
  },
  get token() {
    return sessionStorage.getItem("token") ?? "";
  },
  needed: () => {},
  async logIn(name, password) {
    const { token } = await call("auth/authenticate", { name, password });
    sessionStorage.setItem("user", name);
    sessionStorage.setItem("token", token);
  },
  logOut() {
    sessionStorage.clear();
  },
};

// gRPC status codes. UNAVAILABLE is also used when the request gets no response at all.
const DEADLINE_EXCEEDED = 4;
const UNAVAILABLE = 14;
export const NO_RESPONSE = source.kind === "member"
  ? "this member is not responding"
  : "eskerctl ui is not responding";

export const isRetryable = (error) => [DEADLINE_EXCEEDED, UNAVAILABLE].includes(error.code);

async function fetchJson(url, init, { signal, seconds = 15 } = {}) {
  let response, body;
  try {
    response = await fetch(url, { ...init, signal: signal ?? AbortSignal.timeout(seconds * 1000) });
    body = await response.json();
  } catch (error) {
    if (signal?.aborted) throw error;
    const text = error instanceof SyntaxError
      ? `the response is not JSON (HTTP ${response.status})`
      : NO_RESPONSE;
    throw new ApiError(text, UNAVAILABLE);
  }
  if (response.ok) return body;
  if (NOT_LOGGED_IN.includes(body.message)) login.needed();
  throw new ApiError(
    EXPLAINED.get(body.message) ?? body.message ?? `HTTP ${response.status}`,
    body.code ?? 2,
  );
}

// Call an RPC and return its response. Throws ApiError. Options: `signal` or `seconds`.
export function call(path, body = {}, options = {}) {
  const headers = login.token && path !== "auth/authenticate" ? { Authorization: login.token } : {};
  return fetchJson(
    new URL(path, BASE),
    { method: "POST", headers, body: JSON.stringify(body) },
    options,
  );
}

// Run a step of esker/ctl/ui/jobs.py, such as an undo, and return its result.
export const job = async (name, fields = {}) =>
  (await call("maintenance/job", { job: name, ...fields }, { seconds: 3600 })).result;

// A member's variables. eskerctl has none, but knows the last compaction of a file.
export const debugVars = async () =>
  source.kind === "member"
    ? await fetchJson(new URL("../debug/vars", BASE))
    : { "mvcc.compact_revision": source.compacted };

// A member's /debug/history, which eskerctl passes on.
export const debugHistory = () =>
  source.kind === "member" ? fetchJson(new URL("../debug/history", BASE)) : call("debug/history");

// Read keys. `key` and `end` are bytes.
export const range = (key, end, options = {}, more = {}) =>
  call(
    "kv/range",
    { key: toBase64(key), range_end: toBase64(end ?? new Uint8Array()), ...options },
    more,
  );

// Watch keys, and return a function that stops the watch. `onResponse` gets each response, and
// `onEnd(reason)` is called if the watch ends by itself. It uses a WebSocket because browsers allow
// only six HTTP connections per host.
export function watch(request, onResponse, onEnd) {
  const url = new URL("watch", BASE);
  url.protocol = url.protocol.replace("http", "ws");
  const socket = new WebSocket(url, login.token ? ["Bearer", login.token] : []);
  let reason = "the connection to this member was lost";
  socket.onopen = () => socket.send(JSON.stringify({ create_request: request }));
  socket.onmessage = ({ data }) => {
    const { result, error } = JSON.parse(data);
    if (error) reason = error.message;
    else if (result.canceled) {
      reason = result.compact_revision
        ? "some events have been compacted"
        : result.cancel_reason || "the watch was canceled";
      socket.close();
    } else onResponse(result);
  };
  socket.onclose = () => onEnd(reason);
  return () => {
    socket.onclose = null;
    socket.close();
  };
}
