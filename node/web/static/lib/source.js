// What the console is showing. `eskerctl ui` serves its own version of this module.
//
// - `kind`: "member" if a member serves the page. Under eskerctl, "esker", "etcd" or "file".
// - `name`: the endpoints, or the name of the file.
// - `user`: the user that eskerctl has logged in as, or "".
// - `revision`, `compacted`: a file's last revision, and that of its last compaction.
export const source = { kind: "member", name: "", user: "", revision: 0, compacted: 0 };
