"""Unmodified etcdctl gives the same output and exit codes with esker as with etcd 3.7.

Each scenario sends the same commands to both. Every documented command and flag must appear here,
or in NOT_COMPARED with a reason. The client is etcdctl 3.7 if ETCD_BIN is set. Otherwise it is
Debian's, and what that printed with etcd 3.7 is in `recorded/`.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable
from difflib import unified_diff
from pathlib import Path

import pytest

from tests.cluster import eskerctl
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import (
    ANY_ETCD,
    NO_REFERENCE,
    RECORDINGS,
    REFERENCE,
    REWRITE,
    needs_etcd,
    reference_output,
)
from tests.cluster.harness import Cluster, Member
from tests.cluster.programs.etcdctl import Etcdctl, Transcript, documented_flags
from tests.waiting import wait_until

pytestmark = [pytest.mark.compat, pytest.mark.timeout(400), needs_etcd]

FORMATS = ("simple", "json", "fields", "table", "protobuf")
ETCDCTL = ANY_ETCD.etcdctl if REWRITE or not REFERENCE.etcd else REFERENCE.etcdctl

NOT_COMPARED = {
    "check": "prints measurements, so it has its own test",
    "completion": "sends no request",
    "help": "sends no request",
    "options": "sends no request",
    "version": "sends no request",
    "--dest-": "has the meaning of the same flag without dest, which is compared",
}
"""Prefixes of the commands and flags that no scenario uses, with the reasons."""


def keys(etcdctl: Etcdctl) -> None:
    etcdctl.each("""
put a 1
put a 2 --prev-kv
put a/1 x
put a/2 y
put b z
put b --ignore-value
put missing --ignore-value
put b z --ignore-value
put b --ignore-lease z
put b z --lease=123
put b z --lease=xyz
put
put --unknown a 1
get
get a
get missing
get a c
get a --prefix
get a/ --prefix --keys-only
get a/1 --from-key
get a --prefix b
get a --from-key --prefix
get a --prefix --limit=1
get a --prefix --order=DESCEND
get a --prefix --order=sideways
get a --prefix --sort-by=VALUE --order=DESCEND
get a --prefix --sort-by=MODIFY
get a --prefix --sort-by=CREATE
get a --prefix --sort-by=VERSION
get a --prefix --sort-by=KEY
get a --prefix --sort-by=size
get a --rev=2
get a --rev=100
get a --consistency=s
get a --consistency=x
get a --print-value-only
get a --prefix --count-only
get a --count-only -w fields
get a --hex
get a -w yaml
--command-timeout=5s --dial-timeout=2s --keepalive-time=2s --keepalive-timeout=6s get a
--insecure-transport=true --debug=false get a
""")
    etcdctl.run("put stdin", stdin="from standard input\n")
    for form in FORMATS:
        etcdctl.run(f"put c 1 -w {form}")
        etcdctl.run(f"put c 2 --prev-kv -w {form}")
        etcdctl.run(f"get a --prefix -w {form}")
        etcdctl.run(f"get a --prefix --limit=1 --keys-only -w {form}")
        etcdctl.run(f"del c --prev-kv -w {form}")
        etcdctl.run(f"del c -w {form}")
    etcdctl.each("""
del
del a/1 --prev-kv
del a c --prev-kv
put a 1
put a1 2
put b 3
del a --prefix
del a --from-key
get "" --prefix
compaction 3
compaction 3
compaction 5 --physical
compaction 1000
compaction x
compaction
get a --rev=3
""")


def transactions(etcdctl: Etcdctl) -> None:
    txns = (
        'value("a") = "1"\n\nput a 2\n\nget a\n\n',
        'value("a") = "1"\n\nput a 2\n\nput a 1\nget a\n\n',
        'version("a") = "1"\nmod("a") > "0"\nc("a") < "9"\n\nput b "x y"\nget a --prefix\n\n\n',
        "\nget a --prefix --limit=1\nget b --rev=2\ndel a --prev-kv\ndel none\n\n\n",
        'lease("b") = "0"\n\nput b 3 --prev-kv\n\n\n',
        "\nput b 3\nput b 4\n\n\n",
        'value("a") ~ "1"\n\n\n\n',
        "\nfrobnicate a\n\n\n",
        "\n\n\n",
    )
    for txn in txns:
        etcdctl.run("txn", stdin=txn)
        etcdctl.run("txn --interactive", stdin=txn)
    for form in FORMATS:
        etcdctl.run(f"txn -w {form}", stdin=txns[3])
        etcdctl.run(f"txn -w {form}", stdin=txns[1])
    etcdctl.run("txn unexpected")


def leases(etcdctl: Etcdctl) -> None:
    lease = etcdctl.run("lease grant 1000").split()[1]
    etcdctl.each(f"""
lease grant
lease grant soon
lease grant 99999999999
lease timetolive {lease}
put a 1 --lease={lease}
put a 2 --ignore-lease
get a -w json
lease timetolive {lease} --keys
lease timetolive {lease} --keys -w json
lease timetolive {lease} --keys -w fields
lease timetolive {lease} --keys -w table
lease list
lease list -w json
lease list -w fields
lease list -w table
lease keep-alive --once {lease}
lease keep-alive --once {lease} -w json
lease keep-alive --once 1234
lease keep-alive 1234
lease keep-alive
lease revoke {lease}
lease revoke {lease}
lease revoke xyz
lease timetolive {lease}
lease list
get "" --prefix
""")
    for form in ("json", "fields", "table"):
        etcdctl.run(f"lease grant 1000 -w {form}")
    etcdctl.run("lease grant 0")
    lease = etcdctl.run("lease grant 6").split()[1]
    renewed = etcdctl.start(f"lease keep-alive {lease}")
    renewed.read(2)
    etcdctl.run(f"lease revoke {lease}")
    etcdctl.end(renewed)


def watches(etcdctl: Etcdctl) -> None:
    etcdctl.each("""
put a 1
put a 2
put b 3
del a
put a/1 4
""")
    for command, lines in (
        ("watch a --rev=1", 9),
        ("watch a --rev=1 --prev-kv", 13),
        ("watch a --rev=2 --prefix", 12),
        ("watch a c --rev=3", 12),
        ("watch --rev=1 --prefix a -w json", 1),
        ("watch --rev=1 --prefix a -w fields", 32),
        ("watch --rev=4 b -- sh -c 'echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE'", 4),
    ):
        watch = etcdctl.start(command)
        watch.read(lines)
        watch.interrupt()
        etcdctl.end(watch)
    interactive = etcdctl.start("watch --interactive")
    interactive.write("watch a --rev=1\n")
    interactive.read(9)
    interactive.write("progress\n")
    interactive.write("watch b --rev=1 -- echo seen\n")
    interactive.read(5)
    interactive.write("frobnicate\n")
    etcdctl.end(interactive)
    etcdctl.each("""
compaction 4
watch a --rev=2
watch a --rev=2 --progress-notify
watch
""")


def locks_and_elections(etcdctl: Etcdctl) -> None:
    etcdctl.each("""
lock l echo first
lock l --ttl=20 -- sh -c 'echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; exit 3'
lock l missing-program
lock
get l --prefix
""")
    held = etcdctl.start("lock l")
    held.read(1)
    waiting = etcdctl.start("lock l echo second")
    held.interrupt()
    etcdctl.end(held)
    etcdctl.end(waiting)
    leader = etcdctl.start("elect e first")
    leader.read(2)
    observer = etcdctl.start("elect --listen e")
    observer.read(2)
    second = etcdctl.start("elect e second")
    leader.interrupt()
    etcdctl.end(leader)
    second.read(2)
    observer.read(2)
    for running in (second, observer):
        running.interrupt()
        etcdctl.end(running)
    etcdctl.each("""
elect
elect e
elect --listen e too-much
get e --prefix
""")


def users_and_roles(etcdctl: Etcdctl) -> None:
    etcdctl.each("""
role add reader
role add reader
role add
role grant-permission reader read a c
role grant-permission reader write own
role grant-permission reader readwrite a/ --prefix
role grant-permission reader read z --from-key
role grant-permission reader sideways a
role grant-permission none read a
role get reader
role get reader -w json
role get reader -w fields
role get none
role list
role list -w json
role revoke-permission reader own
role revoke-permission reader own
role revoke-permission reader z --from-key
role revoke-permission reader a/ --prefix
role get reader
user add root:secret
user add ann:pw
user add ann:pw
user add bob --new-user-password=pw
user add certified --no-password
user add
user grant-role ann reader
user grant-role ann none
user grant-role none reader
user grant-role root root
user get ann
user get ann --detail
user get ann -w json
user get none
user list
user list -w json
user list -w fields
user delete bob
user delete bob
put a 1
put x 1
auth enable
get a
user list
--user=ann:wrong get a
--user=none:pw get a
--user=ann:pw get a
--user=ann --password=pw get a
--user=ann:pw get x
--user=ann:pw put a 2
--user=ann:pw user list
--user=ann:pw user get ann
--user=ann:pw user get root
--user=ann:pw lock a/l echo locked
--user=ann:pw endpoint health
--user=ann:pw watch x
--user=root:secret put x 2
--user=root:secret auth enable
--user=root:secret user revoke-role ann reader
--user=root:secret user revoke-role ann reader
--user=ann:pw get a
""")
    etcdctl.run("--user=root:secret user add carl --interactive=false", "pw\n")
    etcdctl.run("--user=root:secret user passwd carl --interactive=false", "new\n")
    etcdctl.each("""
--user=carl:pw get a
--user=carl:new get a
--user=root:secret role delete reader
--user=root:secret role delete reader
--user=root:secret user delete root
--user=root:secret auth status
--user=ann:pw auth disable
--user=root:secret auth disable
auth disable
auth status
auth
""")


def endpoints(etcdctl: Etcdctl) -> None:
    """Three members, led by the first. Lists are sorted by ID, so their order may differ."""
    first, second, third = etcdctl.members
    others = f"--endpoints={second.client_url},{third.client_url}"
    etcdctl.run("put a 1")
    for command in (
        "member list",
        "member list -w json",
        "member list -w table",
        "member list -w fields",
        "endpoint health --cluster",
        "endpoint health --cluster -w json",
        "endpoint health --cluster -w table",
        "endpoint status --cluster",
        "endpoint status --cluster -w json",
        "endpoint status --cluster -w table",
        "endpoint status --cluster -w fields",
        "endpoint hashkv --cluster",
        "endpoint hashkv --cluster --rev=2 -w json",
        "endpoint hashkv --cluster -w table",
        "endpoint hashkv --cluster -w fields",
        "endpoint hashkv --rev=100",
        "defrag --cluster",
        f"{others} endpoint health",
        f"{others} endpoint status",
        f"{others} endpoint hashkv",
        f"{others} defrag",
        f"--endpoints={first.client_url}0 --command-timeout=2s endpoint health",
    ):
        etcdctl.run(command, any_order=True)
    etcdctl.each(f"""
move-leader
move-leader xyz
move-leader 1234
move-leader {second.id:x}
move-leader {third.id:x}
{others} move-leader {first.id:x}
""")


def wait_storage_version(member: Member) -> None:
    """A new etcd member reports an older storage version for its first seconds."""
    wait_until("storage 3.7", lambda: member.client.status().get("storageVersion") == "3.7.0")


def members(etcdctl: Etcdctl) -> None:
    """A learner joins with the variables that `member add` prints, and is promoted."""
    first, joining = etcdctl.members[0], etcdctl.spare
    etcdctl.each(f"""
member add
member add joining
member add joining --peer-urls=nonsense
member add joining --peer-urls={first.peer_url}
member update {first.id:x} --peer-urls={first.peer_url}
member update {first.id:x}
member update
member update 1234 --peer-urls={joining.peer_url}
""")
    printed = etcdctl.run(
        "member add absent --learner --peer-urls=http://127.0.0.1:1", any_order=True
    )
    absent = printed.split()[1]
    etcdctl.run("member list", any_order=True)
    etcdctl.each(f"""
member add another --learner --peer-urls={joining.peer_url}
member promote {absent}
member promote {first.id:x}
member promote 1234
member remove {absent}
member remove {absent}
member remove
member list
""")
    add = f"member add joining --learner --peer-urls={joining.peer_url}"
    printed = etcdctl.run(add, any_order=True)
    # A line such as ETCD_NAME="joining" gives the flag --name=joining.
    for name, text in re.findall(r'ETCD_(\w+)="(.*)"', printed):
        joining.flags[name.lower().replace("_", "-")] = text
    joining.start()
    etcdctl.run("put a 1")
    wait_until("a copied key", lambda: bool(joining.client.get(b"a", serializable=True)))
    wait_storage_version(joining)
    for form in ("simple", "json", "table"):
        etcdctl.run(f"member list -w {form}", any_order=True)
    learner = f"--endpoints={joining.client_url}"
    etcdctl.each(f"""
{learner} get a --consistency=s
{learner} get a
{learner} put a 2
{learner} endpoint status
{learner} endpoint health
member promote {printed.split()[1]}
member promote {printed.split()[1]}
""")
    wait_until("it knows of its promotion", lambda: not joining.client.status().get("isLearner"))
    etcdctl.run(f"{learner} put a 2")
    etcdctl.run("member list", any_order=True)


def alarms(etcdctl: Etcdctl) -> None:
    member = etcdctl.members[0]
    body = {"action": "ACTIVATE", "memberID": member.id, "alarm": "NOSPACE"}
    member.client.call("maintenance/alarm", body)
    etcdctl.each("""
alarm list
alarm list -w json
alarm list -w fields
alarm list -w table
put a 1
endpoint health
endpoint status
alarm disarm
alarm disarm
alarm list
put a 1
""")


def wait_key(etcdctl: Etcdctl, key: bytes) -> None:
    client = etcdctl.members[0].client
    wait_until(f"key {key!r}", lambda: client.get(key) is not None)


def mirrors(etcdctl: Etcdctl) -> None:
    """A cluster may mirror a prefix into another prefix of its own."""
    url = etcdctl.members[0].client_url
    etcdctl.run("put a/1 x")
    for command, copy in (
        ("make-mirror --prefix=a/ --dest-prefix=b/", b"b/"),
        ("make-mirror --prefix=a/ --no-dest-prefix --dest-insecure-transport=true", b""),
    ):
        mirror = etcdctl.start(f"{command} {url}")
        wait_key(etcdctl, copy + b"1")
        etcdctl.run("put a/2 y")
        wait_key(etcdctl, copy + b"2")
        mirror.interrupt()
        etcdctl.end(mirror)
        etcdctl.run('get "" --prefix')
        etcdctl.run("del a/2")
    etcdctl.run("make-mirror")


def certificates(etcdctl: Etcdctl) -> None:
    """The member has a second, https client URL that requires a client certificate."""
    member = etcdctl.members[0]
    url = etcdctl.spare.client_url.replace("http:", "https:")
    authority = Authority(member.directory / "tls")
    certificate, key = authority.issue("anybody")
    member.stop()
    member.flags |= {
        "listen-client-urls": f"{member.client_url},{url}",
        "advertise-client-urls": f"{member.client_url},{url}",
        "cert-file": str(certificate),
        "key-file": str(key),
        "trusted-ca-file": str(authority.certificate),
        "client-cert-auth": "true",
    }
    member.start()
    member.wait_healthy()
    trust = f"--cacert={authority.certificate}"
    identity = f"--cert={certificate} --key={key}"
    rejected = f"--endpoints={url} --command-timeout=1s"
    etcdctl.each(f"""
--endpoints={url} {trust} {identity} put a 1
--endpoints={url} {trust} {identity} member list
--endpoints={url} --insecure-skip-tls-verify {identity} get a
{rejected} {identity} get a
{rejected} {trust} get a
{rejected} get a
""")
    # The certificate's CN is the user, who can write only one key.
    etcdctl.each(f"""
user add root:secret
user grant-role root root
user add anybody --no-password
role add writer
role grant-permission writer readwrite a
user grant-role anybody writer
auth enable
--endpoints={url} {trust} {identity} put a 2
--endpoints={url} {trust} {identity} put b 2
""")


def snapshots(etcdctl: Etcdctl) -> None:
    file = etcdctl.members[0].directory / "snapshot"
    etcdctl.run("put a 1")
    etcdctl.run(f"snapshot save {file}")
    etcdctl.run(f"snapshot save {file}/impossible")
    etcdctl.run("snapshot save")


def added_since_3_4(etcdctl: Etcdctl) -> None:
    etcdctl.each("""
put a 1
put b 2
put a 3
get a c --min-create-rev=3
get a c --max-create-rev=2
get a c --min-mod-rev=4
get a c --max-mod-rev=3
get a c --stream -w json
del a c --range
member list --consistency=s
downgrade validate 3.5
downgrade validate 3.6
downgrade enable 3.6
downgrade cancel
""")
    url = etcdctl.members[0].client_url
    etcdctl.run("put b1 1")
    mirror = etcdctl.start(f"make-mirror --prefix=b --dest-prefix=c --rev=3 --max-txn-ops=1 {url}")
    wait_key(etcdctl, b"c1")
    mirror.interrupt()
    etcdctl.end(mirror)


SCENARIOS: tuple[Callable[[Etcdctl], None], ...] = (
    keys,
    transactions,
    leases,
    watches,
    locks_and_elections,
    users_and_roles,
    endpoints,
    members,
    alarms,
    mirrors,
    certificates,
    snapshots,
)
SIZES = {endpoints: 3}
FLAGS = {"bcrypt_cost": 4, "election_timeout": 4000}
"""Make logins cheap, and keep a busy machine from triggering elections."""


def transcript(
    command: tuple[str, ...], scenario: Callable[[Etcdctl], None], new_cluster: NewCluster
) -> str:
    """Start a new cluster, led by its first member, and run a scenario against it."""
    with new_cluster(SIZES.get(scenario, 1), **FLAGS) as cluster:
        root = cluster[0].directory.parent
        spare, places = Member("spare", root / "spare"), {str(root): "<root>"}
        for member in (*cluster, spare):
            member.command = command
            places[member.client_url.removeprefix("http://")] = f"{member.name}:2379"
            places[member.peer_url.removeprefix("http://")] = f"{member.name}:2380"
        leader = cluster.start().wait_leader()
        if leader is not cluster[0]:
            leader.client.move_leader(cluster[0].id)
        for member in cluster:
            wait_storage_version(member)
        ids = {member.id: f"<{member.name}>" for member in cluster}
        ids[int(cluster[0].client.status()["header"]["cluster_id"])] = "<cluster>"
        recorded = Transcript(ids, places)
        try:
            scenario(Etcdctl(ETCDCTL, cluster, spare, recorded))
        finally:
            spare.end()
    return recorded.text


def test_all_documented_commands_and_flags_are_compared() -> None:
    lines = Path(__file__).read_text().splitlines()
    missing = []
    for command, flags in documented_flags().items():
        if command and not command.startswith(tuple(NOT_COMPARED)):
            used = [line for line in lines if re.search(rf"(^|[\"' ]){command}\b", line)]
            unused = [flag for flag in flags if not any(flag in line for line in used)]
            missing += [
                f"{command} {flag}" for flag in unused if not flag.startswith(tuple(NOT_COMPARED))
            ]
            missing += [] if used else [command]
    assert missing == []


def compare(with_etcd: str, with_esker: str) -> None:
    diff = unified_diff(with_etcd.split("\n"), with_esker.split("\n"), "etcd", "esker", lineterm="")
    assert with_esker == with_etcd, "\n".join(diff)


def client_release() -> str:
    """The major and minor version of ETCDCTL, on which its output depends."""
    return re.findall(r"\d+\.\d+", subprocess.check_output([ETCDCTL, "version"], text=True))[0]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_same_output_as_with_etcd(
    scenario: Callable[[Etcdctl], None], new_cluster: NewCluster
) -> None:
    recording = RECORDINGS / f"etcdctl-{client_release()}" / f"{scenario.__name__}.txt"
    if not REFERENCE.etcd and not recording.parent.exists():
        pytest.skip(f"nothing is recorded for etcdctl {client_release()}; use 3.4, or etcd 3.7")
    expected = reference_output(
        recording, lambda: transcript((REFERENCE.etcd,), scenario, new_cluster)
    )
    compare(expected, transcript(Member.command, scenario, new_cluster))


@pytest.mark.skipif(REFERENCE.etcdctl != ETCDCTL, reason=NO_REFERENCE)
def test_same_output_of_newer_commands(new_cluster: NewCluster) -> None:
    expected = transcript((REFERENCE.etcd,), added_since_3_4, new_cluster)
    compare(expected, transcript(Member.command, added_since_3_4, new_cluster))


@pytest.fixture
def on_three_members(cluster: Cluster) -> Etcdctl:
    """etcdctl with three members, led by the first."""
    leader = cluster.wait_leader()
    members = [leader, *(member for member in cluster if member is not leader)]
    return Etcdctl(ETCDCTL, members, leader, Transcript({}, {}))


def test_a_lock_and_a_watch_survive_leader_failure(on_three_members: Etcdctl) -> None:
    etcdctl = on_three_members
    endpoints = "--endpoints=" + ",".join(member.client_url for member in etcdctl.members)
    lock = f"{endpoints} --command-timeout=30s lock l echo"
    assert etcdctl.run(f"{lock} first") == "first\n"
    etcdctl.run("put a 1")
    watch = etcdctl.start(f"{endpoints} watch a --rev=1")
    assert watch.read(3) == "PUT\na\n1\n"
    etcdctl.members.pop(0).kill()
    assert etcdctl.run(f"{lock} second") == "second\n"
    etcdctl.run("put a 2")
    assert watch.read(3) == "PUT\na\n2\n"
    watch.interrupt()
    watch.finish()


def test_eskerctl_reads_an_etcdctl_snapshot(on_three_members: Etcdctl, tmp_path: Path) -> None:
    on_three_members.run("put a 1")
    on_three_members.run(f"snapshot save {tmp_path / 'snapshot'}")
    status = json.loads(
        eskerctl.ok("snapshot", "status", str(tmp_path / "snapshot"), "-w", "json", at="")
    )
    assert status["revision"] == 2
    eskerctl.ok(
        "snapshot", "restore", str(tmp_path / "snapshot"), f"--data-dir={tmp_path / 'new'}", at=""
    )
    assert (tmp_path / "new/member").is_dir()


def test_check_perf_and_datascale_run_without_errors(cluster: Cluster) -> None:
    """The verdict of `check perf` depends on the speed of the machine, and may be FAIL."""
    etcdctl = Etcdctl(ETCDCTL, cluster, cluster[0], Transcript({}, {}))
    for check, writes, last_line in (
        ("datascale", 10_000, r"PASS: Approximate system memory used : \S+ MB\."),
        ("perf", 1, "PASS|FAIL"),
    ):
        before = cluster[0].client.revision()
        running = etcdctl.start(f"check {check} --load=s --auto-compact --auto-defrag")
        out, errors = running.finish(seconds=200)
        printed = out.decode()
        assert re.fullmatch(last_line, printed.splitlines()[-1]), printed + errors
        assert "error" not in (printed + errors).lower()
        assert "Defragmented" in printed
        left = cluster[0].client.prefix(b"/")
        assert left.kvs == []
        assert left.revision > before + writes
