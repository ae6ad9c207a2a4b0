"""Each command's requests, and its output for a recorded response.

test_as_etcdctl.py compares many more with etcdctl.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Mapping
from typing import Any
from unittest.mock import Mock

import pytest

from esker.client.transport.statuses import error_of
from esker.ctl.cli import run
from esker.ctl.commands.quota import parse_size
from tests.unit.ctl.fake_cluster import respond_with

HEADER = {"cluster_id": "7", "member_id": "9", "revision": "3", "raft_term": "2"}
SHOWN_HEADER = '{"cluster_id":7,"member_id":9,"revision":3,"raft_term":2}'
HEADER_FIELDS = '"ClusterID" : 7\n"MemberID" : 9\n"Revision" : 3\n"RaftTerm" : 2\n'
FLAT = SHOWN_HEADER[1:-1]


class Recorder:
    """A fake cluster that responds by path and records the requests."""

    def __init__(self) -> None:
        self.responses: dict[str, Any] = {}
        self.calls: list[tuple[str, Mapping[str, Any]]] = []

    def call(self, path: str, body: Mapping[str, Any], _endpoint: str) -> Any:
        self.calls.append((path, body))
        response = self.responses.get(path, {})
        response = response.pop(0) if isinstance(response, list) else response
        if isinstance(response, Exception):
            raise response
        return {"header": HEADER, **response}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    recorder = Recorder()
    respond_with(monkeypatch, recorder.call)
    return recorder


Captured = pytest.CaptureFixture[str]
ROLE = {
    "perm": [
        {"key": "YQ=="},
        {"permType": "WRITE", "key": "Yg==", "range_end": "Yw=="},
        {"permType": "READWRITE", "key": "Yw==", "range_end": "AA=="},
        {"permType": "READWRITE", "key": "ZA==", "range_end": "ZHo="},
    ]
}
ROLE_LINES = """Role r
KV Read:
\ta
\t[c, <open ended>
\t[d, dz)
KV Write:
\t[b, c) (prefix b)
\t[c, <open ended>
\t[d, dz)
"""
MEMBERS = {
    "header": {"cluster_id": "7", "member_id": "9", "raft_term": "2"},
    "member": {"ID": "171", "peerURLs": ["http://b:2380"], "isLearner": True},
    "members": [
        {"ID": "9", "name": "n1", "peerURLs": ["http://a:2380"], "clientURLs": ["http://a:2379"]},
        {"ID": "171", "peerURLs": ["http://b:2380"], "isLearner": True},
    ],
}
ADDED = """Member               ab added as learner to cluster                7

ETCD_NAME="n2"
ETCD_INITIAL_CLUSTER="n1=http://a:2380,n2=http://b:2380"
ETCD_INITIAL_ADVERTISE_PEER_URLS="http://b:2380"
ETCD_INITIAL_CLUSTER_STATE="existing"
"""

RENEWED = {"lease/keepalive": {"ID": "31", "TTL": "10"}}

PRINTED = [
    (
        "lease grant 100",
        {"lease/grant": {"ID": "31", "TTL": "100"}},
        "lease 000000000000001f granted with TTL(100s)\n",
    ),
    ("lease revoke 1f", {}, "lease 000000000000001f revoked\n"),
    ("lease revoke 1f -w json", {}, f'{{"header":{SHOWN_HEADER}}}\n'),
    (
        "lease timetolive 1f --keys",
        {"lease/timetolive": {"TTL": "9", "grantedTTL": "10", "keys": ["aw==", "azI="]}},
        "lease 000000000000001f granted with TTL(10s), remaining(9s), attached keys([k k2])\n",
    ),
    (
        "lease list",
        {"lease/leases": {"leases": [{"ID": "31"}, {"ID": "5"}]}},
        "found 2 leases\n000000000000001f\n0000000000000005\n",
    ),
    ("lease list -w json", {}, f'{{{FLAT},"leases":[]}}\n'),
    ("lease keep-alive 1f", {}, "lease 000000000000001f expired or revoked.\n"),
    ("lease keep-alive --once 1f", RENEWED, "lease 000000000000001f keepalived with TTL(10)\n"),
    ("role add r", {}, "Role r created\n"),
    ("role add r -w fields", {}, HEADER_FIELDS),
    ("role get r", {"auth/role/get": ROLE}, ROLE_LINES),
    ("role list", {"auth/role/list": {"roles": ["a", "b"]}}, "a\nb\n"),
    ("role grant-permission r read a", {}, "Role r updated\n"),
    ("role revoke-permission r a", {}, "Permission of key a is revoked from role r\n"),
    ("role delete r", {}, "Role r deleted\n"),
    ("user add u:pw", {}, "User u created\n"),
    ("user get u", {"auth/user/get": {"roles": ["r", "s"]}}, "User: u\nRoles: r s\n"),
    ("user get u", {}, "User: u\nRoles:\n"),
    (
        "user get u --detail",
        {"auth/user/get": {"roles": ["r"]}, "auth/role/get": ROLE},
        "User: u\n\n" + ROLE_LINES,
    ),
    ("user grant-role u r", {}, "Role r is granted to user u\n"),
    ("user revoke-role u r", {}, "Role r is revoked from user u\n"),
    ("user delete u", {}, "User u deleted\n"),
    ("auth enable", {}, "Authentication Enabled\n"),
    ("auth disable", {}, "Authentication Disabled\n"),
    (
        "auth status",
        {"auth/status": {"enabled": True, "authRevision": "4"}},
        "Authentication Status: true\nAuthRevision: 4\n",
    ),
    (
        "member add n2 --learner --peer-urls=http://b:2380",
        {"cluster/member/add": MEMBERS},
        ADDED,
    ),
    ("member remove ab", {}, "Member               ab removed from cluster                7\n"),
    ("member promote ab", {}, "Member               ab promoted in cluster                7\n"),
]


@pytest.mark.parametrize(("line", "responses", "printed"), PRINTED, ids=lambda part: str(part)[:40])
def test_output(
    line: str, responses: dict[str, Any], printed: str, cluster: Recorder, capsys: Captured
) -> None:
    cluster.responses = responses
    assert run(line.split()) == 0
    assert capsys.readouterr() == (printed, "")


REQUESTS = [
    ("lease grant 9", "lease/grant", {"TTL": "9"}),
    ("lease revoke -- -1f", "lease/revoke", {"ID": "-31"}),
    ("lease timetolive 1f --keys", "lease/timetolive", {"ID": "31", "keys": True}),
    ("user add u:p:w", "auth/user/add", {"name": "u", "password": "p:w"}),
    ("user add u --new-user-password=x", "auth/user/add", {"name": "u", "password": "x"}),
    ("user add u --no-password", "auth/user/add", {"name": "u", "options": {"no_password": True}}),
    ("user passwd u --interactive=false", "auth/user/changepw", {"name": "u", "password": "typed"}),
    ("user grant-role u r", "auth/user/grant", {"user": "u", "role": "r"}),
    ("user revoke-role u r", "auth/user/revoke", {"name": "u", "role": "r"}),
    ("role get r", "auth/role/get", {"role": "r"}),
    ("role revoke-permission r a b", "auth/role/revoke", ("r", "YQ==", "Yg==")),
    (
        "member add a --peer-urls=http://a:1,http://b:2",
        "cluster/member/add",
        {"peerURLs": ["http://a:1", "http://b:2"]},
    ),
]


@pytest.mark.parametrize(("line", "path", "body"), REQUESTS, ids=lambda part: str(part)[:40])
def test_requests(
    line: str,
    path: str,
    body: Any,
    cluster: Recorder,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster.responses = {
        "lease/grant": {"ID": "1", "TTL": "9"},
        "cluster/member/add": MEMBERS,
    }
    monkeypatch.setattr("sys.stdin", io.StringIO("typed\n"))
    assert run(line.split()) == 0
    if isinstance(body, tuple):
        body = dict(zip(("role", "key", "range_end"), body, strict=True))
    assert cluster.calls == [(path, body)]


GRANTED = [
    ("read a", "READ", "YQ==", ""),
    ("WRITE a b", "WRITE", "YQ==", "Yg=="),
    ("readwrite a --prefix", "READWRITE", "YQ==", "Yg=="),
    ("read a --from-key", "READ", "YQ==", "AA=="),
]


@pytest.mark.parametrize(("rest", "kind", "key", "end"), GRANTED)
def test_ranges_of_granted_permissions(
    rest: str, kind: str, key: str, end: str, cluster: Recorder
) -> None:
    assert run(["role", "grant-permission", "r", *rest.split()]) == 0
    permission = {"permType": kind, "key": key, "range_end": end}
    sent = {name: value for name, value in permission.items() if value not in ("", "READ")}
    assert cluster.calls == [("auth/role/grant", {"name": "r", "perm": sent})]


REJECTED = [
    ("lease grant", 128, "lease grant command needs TTL argument"),
    ("lease grant x", 128, 'bad TTL (strconv.ParseInt: parsing "x": invalid syntax)'),
    ("lease keep-alive --once 1f", 2, "etcdserver: requested lease not found"),
    ("compaction x", 1, 'strconv.ParseInt: parsing "x": invalid syntax'),
    ("role add", 128, "role add command requires role name as its argument"),
    ("role list x", 128, "role list command requires no arguments"),
    ("role grant-permission r what k", 128, "invalid permission type: what"),
    ("role grant-permission r read k l --prefix", 128, "unexpected endkey argument with --prefix"),
    ("user add :pw", 128, "empty user name is not allowed"),
    ("user grant-role u", 128, "user grant command requires user name and role name as its"),
    ("user passwd u", 128, "cannot prompt for a password"),
    ("user list --user=root", 128, "cannot prompt for a password"),
    ("auth enable now", 128, "auth enable command does not accept any arguments"),
    ("member add", 128, "member name not provided"),
    ("member add a b", 128, "too many arguments"),
    ("member add a", 128, "member peer urls not provided"),
    ("watch", 128, "bad number of arguments"),
    ("watch a b c", 128, "bad number of arguments"),
    ("watch a --", 128, "bad number of arguments (found separator --, but no commands)"),
    ("watch -- a", 128, "bad number of arguments"),
    ("watch a b --prefix", 128, "`range_end` and `--prefix` are mutually exclusive"),
    ("watch a -w table", 4, "table not supported as output format"),
    ("lock", 128, "lock takes a lock name argument and an optional command to execute"),
    ("elect E", 128, "no proposal argument but -l not set"),
    ("elect -l E p", 128, "proposal given but -l is set"),
    ("elect", 128, "elect takes one election name argument and an optional proposal argument"),
    ("make-mirror", 128, "make-mirror takes one destination argument"),
    ("make-mirror x:1 --dest-prefix=a --no-dest-prefix", 128, "`--dest-prefix` and `--no-dest"),
    ("check perf --load=huge", 4, "unknown load option huge"),
    ("completion tcsh", 128, "completion command needs one of bash, zsh, fish"),
    ("endpoint hashkv -w protobuf", 4, "protobuf not supported as output format"),
    ("put a b -w table", 4, "table not supported as output format"),
    ("lease grant 5 -w xml", 4, "unsupported output format"),
]


@pytest.mark.parametrize(("line", "code", "message"), REJECTED, ids=lambda part: str(part)[:40])
def test_rejected_arguments(
    *,
    line: str,
    code: int,
    message: str,
    cluster: Recorder,
    capsys: Captured,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert run(line.split()) == code
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.startswith(f"Error: {message}")
    assert all(path == "lease/keepalive" for path, _ in cluster.calls)


def test_auth_enable_gives_root_its_role(cluster: Recorder) -> None:
    missing = error_of(9, "etcdserver: root user does not have root role")
    cluster.responses = {"auth/enable": [missing, {}]}
    assert run(["auth", "enable"]) == 0
    assert [path for path, _ in cluster.calls] == [
        "auth/enable",
        "auth/role/add",
        "auth/user/grant",
        "auth/enable",
    ]


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_completion_names_the_command(shell: str, capsys: Captured) -> None:
    assert run(["completion", shell]) == 0
    assert "_ESKERCTL_COMPLETE" in capsys.readouterr().out


def test_the_shell_completes_words(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    for name, text in {
        "_ESKERCTL_COMPLETE": "bash_complete",
        "COMP_WORDS": "eskerctl lease ke",
        "COMP_CWORD": "2",
    }.items():
        monkeypatch.setenv(name, text)
    with pytest.raises(SystemExit):
        run([])
    assert capsys.readouterr().out == "plain,keep-alive\n"


def test_check_rejects_a_prefix_with_keys(cluster: Recorder, capsys: Captured) -> None:
    cluster.responses = {"kv/range": {"count": 1}}
    assert run(["check", "perf", "--prefix=/here/"]) == 3
    assert 'prefix "/here/" has keys.' in capsys.readouterr().err


def test_json_output_is_valid_json(cluster: Recorder, capsys: Captured) -> None:
    cluster.responses = {"cluster/member/add": MEMBERS}
    assert run(["member", "add", "n2", "--peer-urls=http://b:2380", "-w", "json"]) == 0
    response = json.loads(capsys.readouterr().out)
    assert response["member"]["ID"] == 171
    assert [one["ID"] for one in response["members"]] == [9, 171]


NAMED = {"members": [{"ID": 0x9, "name": "n1"}, {"ID": 0xAB, "name": "db1"}, {"ID": 0xC}]}


@pytest.mark.parametrize(
    ("given", "member_id"),
    [("n1", 9), ("db1", 0xAB), ("AB", 0xAB), ("c", 0xC), ("ffffffffffffffff", 2**64 - 1)],
)
@pytest.mark.parametrize("command", ["remove", "promote", "update --peer-urls=http://a:1"])
def test_a_member_is_given_by_name_or_id(
    command: str, given: str, member_id: int, cluster: Recorder
) -> None:
    cluster.responses = {"cluster/member/list": NAMED}
    assert run(["member", *command.split(), given]) == 0
    listing, (_, change) = cluster.calls
    assert listing == ("cluster/member/list", {"linearizable": True})
    assert change["ID"] == str(member_id)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["remove", "n7"], "no member has the name or ID 'n7'"),
        (["remove", ""], "no member has the name or ID ''"),
        (["remove", "9"], "9 could mean more than one member: give its ID, 0000000000000009 or"),
        (["replace", "c"], "no member that has started has the name or ID 'c'"),
    ],
)
def test_nothing_changes_unless_exactly_one_member_matches(
    arguments: list[str], message: str, cluster: Recorder, capsys: Captured
) -> None:
    members = [*NAMED["members"], {"ID": 0xD, "name": "9"}]
    cluster.responses = {"cluster/member/list": {"members": members}}
    assert run(["member", *arguments]) == 128
    assert capsys.readouterr().err.startswith(f"Error: {message}")
    assert [path for path, _ in cluster.calls] == ["cluster/member/list"]


# -- `eskerctl quota`


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Mapping[str, Any]]:
    """Record the requests. The response echoes the requested quota, or reports the flag's."""
    bodies: list[Mapping[str, Any]] = []

    def call(path: str, body: Mapping[str, Any], _endpoint: str) -> Any:
        if path == "maintenance/quota/prefix" and not body:
            return {"header": HEADER}
        assert path == "maintenance/quota"
        bodies.append(body)
        replicated = {"replicated": True} if "quota" in body else {}
        return {"header": HEADER, "quota": body.get("quota", "2147483648"), **replicated}

    respond_with(monkeypatch, call)
    return bodies


@pytest.mark.parametrize(
    ("line", "body", "printed"),
    [
        ("quota", {}, "2147483648 bytes (2.1 GB), from this member's"),
        ("quota 64MiB", {"action": "SET", "quota": "67108864"}, "(67 MB), for all members"),
        ("quota --reset -w fields", {"action": "RESET"}, '"Quota" : 2147483648'),
        ("quota 5MB -w json", {"action": "SET", "quota": "5000000"}, '"replicated":true'),
    ],
)
def test_the_output_of_quota(
    requests: list[Mapping[str, Any]], capsys: Captured, line: str, body: object, printed: str
) -> None:
    assert run(line.split()) == 0
    assert requests == [body]
    assert printed in capsys.readouterr().out


@pytest.mark.parametrize(
    ("size", "count"),
    [
        ("4294967296", 4 << 30),
        ("4g", 4 << 30),
        ("4GiB", 4 << 30),
        ("4 GB", 4 * 10**9),
        ("0.5T", 1 << 39),
        ("100b", 100),
        ("999999999999999999", 10**18 - 1),
    ],
)
def test_the_sizes_of_a_quota(size: str, count: int) -> None:
    assert parse_size(size) == count


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["much"], "'much' is not a size such as 4GiB, 500MB or 4294967296"),
        (["4PB"], "'4PB' is not a size such as 4GiB, 500MB or 4294967296"),
        (["1e9"], "'1e9' is not a size such as 4GiB, 500MB or 4294967296"),
        (["4,5GB"], "'4,5GB' is not a size such as 4GiB, 500MB or 4294967296"),
        (["--", "-1"], "'-1' is not a size such as 4GiB, 500MB or 4294967296"),
        (["4GB", "--reset"], "--reset does not take a size"),
        (["--reset", "4GB"], "--reset does not take a size"),
        (["list"], "to list the quotas, run `quota` without arguments"),
        (["/a/", "5MB"], "for a prefix, use `quota set PREFIX SIZE` or `quota remove PREFIX`"),
        (["set", "/a/", "lots"], "'lots' is not a size such as 4GiB, 500MB or 4294967296"),
        (["set", "/a/", "500"], "'500' needs a unit, as in 500MB or 500B"),
        (["set", "/a/*", "1MB"], "a prefix is not a pattern; remove the * from '/a/*'"),
        (["set", "", "1MB"], "the prefix is empty; to limit the whole database, use `quota SIZE`"),
        (["4GB", "-w", "table"], "table not supported as output format"),
    ],
)
def test_bad_input_is_rejected_before_anything_changes(
    requests: list[Mapping[str, Any]], capsys: Captured, arguments: list[str], complaint: str
) -> None:
    assert run(["quota", *arguments]) != 0
    assert requests == []
    assert capsys.readouterr().err == f"Error: {complaint}\n"


def test_etcd_lacks_the_quota_rpc(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    def call(*_: object) -> Any:
        raise error_of(12, "unknown method Quota")

    respond_with(monkeypatch, call)
    assert run(["quota", "4GB"]) == 1
    assert "--quota-backend-bytes" in capsys.readouterr().err


def test_a_rejected_put_is_explained(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    facts = {"quota": "4000000", "in_use": "4100000", "reclaimable": "3000000"}
    facts |= {"verdict": "Urgent.", "largest_prefix": "/jobs/", "largest_prefix_bytes": "3500000"}
    error = error_of(8, "etcdserver: mvcc: database space exceeded", facts)
    respond_with(monkeypatch, Mock(side_effect=error))
    assert run(["put", "a", "b"]) == 1
    assert re.search(r"exceeded\n.*4.1 MB.*4.0 MB.*3.0 MB.*/jobs/.*3.5 MB", capsys.readouterr().err)


@pytest.mark.parametrize(("flags", "keys"), [([], "5"), (["--keys=9"], "9"), (["--keys=0"], None)])
def test_a_new_size_keeps_the_limit_on_keys(
    flags: list[str], keys: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    bodies = []

    def call(_path: str, body: Mapping[str, Any], _endpoint: str) -> Any:
        bodies.append(body)
        return {"prefixes": [{"prefix": "YQ==", "max_bytes": "1000", "max_keys": "5"}]}

    respond_with(monkeypatch, call)
    assert run(["quota", "set", "a", "1MB", *flags]) == 0
    assert bodies[-1].get("max_keys") == keys
