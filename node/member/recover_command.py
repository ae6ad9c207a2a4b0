"""The command `esker recover`: its arguments, its snapshot and its dialogue.

The procedure is in `node.identity.recover`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import select
import shutil
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp

from esker.analyzer.truncation import digests
from esker.encryption import (
    NO_KEYS,
    VARIABLE,
    EncryptionError,
    Keys,
    is_encrypted,
    is_tls_key,
    read_keys,
)
from esker.mvcc.errors import MvccError
from esker.node.config.env_file import UNIT_FILE, load_beside
from esker.node.config.load import ConfigError
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import BootstrapError
from esker.node.files.contents import Contents, read_contents
from esker.node.files.etcd_files.convert import ConversionError
from esker.node.files.ownership import inherit_owner
from esker.node.files.restore import RestoreError, restore_snapshot
from esker.node.identity.directory import staged_paths
from esker.node.identity.facts import Flags
from esker.node.identity.recover import Party, Plan, Recovery, RecoveryError
from esker.node.identity.spec import SpecSource, read_spec
from esker.node.net.auto_tls import with_auto_tls
from esker.node.net.peer_sockets import ResolvingSockets, peer_sockets
from esker.node.net.tls import peer_dialer
from esker.node.runtime import logs
from esker.node.runtime.callbacks import wait_until_true
from esker.raft.net.discovery import Discovery
from esker.scratch import deleted_afterwards

CONNECT_SECONDS = 5.0
DNS_PAUSES = [5.0] * 9
"""Without TLS, the backup knows members by address, and DNS lags 30 s behind a new pod."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "esker recover",
        usage="%(prog)s [--lost NAMES] [--snapshot PATH|URL] [--yes] [the member's flags]",
        description="Rebuild a cluster that has lost its quorum from the member on this machine, or"
        " take it back to a snapshot. All members must be running, except those in --lost. The"
        " command shows its plan, and asks before it changes anything.",
        epilog="It needs the member's own settings: the same flags or ETCD_* variables, or else"
        f" those in {UNIT_FILE}. For an embedded member, --data-dir is enough.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "--lost",
        action="append",
        default=[],
        metavar="NAMES",
        help="members to do without, as in n2,n3",
    )
    add(
        "--snapshot",
        default="",
        metavar="PATH|URL",
        help="restore it, and discard all later writes",
    )
    for flag, kind in (
        ("--allow-other-cluster", "is not from this cluster"),
        ("--allow-no-auth", "turns authentication off"),
    ):
        text = f"accept a snapshot that {kind}"
        add(flag, action="append_const", const=flag, dest="allowed", default=[], help=text)
    add(
        "--key-file",
        action="append",
        default=[],
        metavar="FILE",
        help=f"age key of an encrypted snapshot; or set {VARIABLE}. The member's flag of this name"
        " may be given as well",
    )
    add("--env-file", default="", metavar="FILE", help="a file with the member's ETCD_* variables")
    add("--yes", "-y", action="store_true", help="do not ask for confirmation")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Return the exit status: 1 if the recovery has not happened, 2 for invalid settings."""
    options, flags = _parser().parse_known_args(arguments)
    try:
        options.keys = _sort_keys(options.key_file, flags)
        config = load_beside(flags, options.env_file)
    except (ConfigError, EncryptionError, OSError, UnicodeError) as error:
        print(f"esker recover: {logs.reason(error)}", file=sys.stderr)
        return 2
    try:
        asyncio.run(_recover(config, options))
    except (RecoveryError, RestoreError, BootstrapError, EncryptionError, OSError) as error:
        for line in (logs.reason(error), *config.notes):
            print(f"esker recover: {line}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 1
    return 0


def _sort_keys(paths: Sequence[str], flags: list[str]) -> Keys:
    """Return the snapshot's keys. A member's TLS key has the same flag, and is added to `flags`."""
    key_file = os.environ.get(VARIABLE)
    for path in paths:
        if os.path.isfile(path) and is_tls_key(path):
            flags.append(f"--key-file={path}")
        else:
            key_file = path
    return NO_KEYS if key_file is None else read_keys(key_file)


def _discard(config: NodeConfig, origin: str) -> None:
    """Delete one staged snapshot or, without `origin`, all. Another command's is then refused."""
    for path in filter(os.path.isdir, staged_paths(config, origin)):
        shutil.rmtree(path, ignore_errors=True)
        with suppress(OSError):
            os.rmdir(os.path.dirname(path))


async def _recover(config: NodeConfig, options: argparse.Namespace) -> None:
    config, source = with_auto_tls(config), SpecSource(config, read_spec)
    await source.poll()
    ports = Discovery(ResolvingSockets(peer_sockets(config), lambda: source.addresses))
    flags = Flags.of(config, source.spec.members if source.spec else None)
    recovery = Recovery(flags, ports, lambda line: print(line, flush=True))
    lost = {name for each in options.lost for name in each.replace(",", " ").split()}
    plan = await recovery.plan(lost, restores=bool(options.snapshot))
    if not plan.is_needed:
        print("The cluster has a quorum, so there is nothing to recover.")
        return
    plan.check()
    origin, outcome = secrets.randbelow((1 << 63) - 1) + 1, "Nothing has changed"
    try:
        await _prepare(config, plan, options, origin)
        if not options.yes and not await _confirm():
            raise RecoveryError("nothing has changed. To go ahead, answer yes, or add --yes")
        outcome = plan.after_interruption
        done = await recovery.carry_out(plan, origin)
    except (asyncio.CancelledError, KeyboardInterrupt):
        if recovery.has_ordered_birth:
            outcome = (
                f"{config.name} may finish the recovery by itself. `eskerctl doctor` shows whether"
                " it has, and what to do otherwise"
            )
        print(f"esker recover: interrupted. {outcome}", file=sys.stderr)
        raise
    finally:
        if not recovery.has_ordered_birth:
            _discard(config, str(origin))
    voters = [party.name for party in done.parties if party.serves(origin)]
    print(f"Recovered. Voting: {', '.join(sorted(voters))}")
    if waiting := [party.name for party in done.others if party.name not in voters]:
        print(f"Yet to rejoin: {', '.join(waiting)}. Each votes once it runs and has caught up.")


async def _prepare(
    config: NodeConfig, plan: Plan, options: argparse.Namespace, origin: int
) -> None:
    """Show the plan. With a snapshot, check that, and restore it beside the member's files."""
    if options.snapshot:
        if plan.keeper.has_data and not config.has_data:
            raise RecoveryError(
                f"the data of {config.name} is not in {config.data_dir}; give --data-dir"
            )
        _discard(config, "")
        with inherit_owner(*staged_paths(config, "")):
            async with _local_file(config, options.snapshot, options.keys, origin) as path:
                contents = await asyncio.to_thread(_read, path, options.snapshot)
                print(f"Restore {options.snapshot} on {config.name}.")
                print(*_comparison(plan, contents), sep="\n", flush=True)
                _check_snapshot(plan, contents, options)
                await _stage(config, path, origin)
        print("All writes since that snapshot are discarded.")
    else:
        print(f"Rebuild the cluster from the data of {config.name}.")
    for party in plan.others:
        print(f"  {party.name}: {_fate(plan, party)}")
    listed = {each.name: each.peerURLs for each in plan.states[0].members}
    for party in plan.parties:
        if {*listed.get(party.name, party.seat.peerURLs)}.isdisjoint(party.seat.peerURLs):
            print(f"  {party.name} moves from {listed[party.name][0]} to {party.seat.peerURLs[0]}")
    print("The revision jumps forward and the history is compacted, so that clients reload.")


def _comparison(plan: Plan, snapshot: Contents) -> Iterator[str]:
    """The lines of a table that shows the snapshot beside the cluster."""
    auth = {True: "on", False: "off"}
    file = [snapshot.revision, snapshot.keys, snapshot.users, auth[snapshot.has_auth]]
    cluster: list[object] = [*["unknown"] * 3, "on" if plan.has_auth else "unknown"]
    if state := plan.newest:
        cluster = [state.revision, state.keys, state.users, auth[plan.has_auth]]
    rows = zip(("revision", "keys", "users", "authentication"), file, cluster, strict=True)
    for name, in_file, in_cluster in (("", "snapshot", "cluster"), *rows):
        yield f"  {name:<15}{in_file!s:>16}{in_cluster!s:>16}"


def _check_snapshot(plan: Plan, snapshot: Contents, options: argparse.Namespace) -> None:
    """These take their own flags, because scripts pass --yes whatever the file is."""
    objections = {}
    if not plan.is_from_this_cluster(snapshot):
        objections["--allow-other-cluster"] = (
            "The snapshot is from another cluster, or from before this one was founded again"
            f" (its peer URLs were {', '.join(snapshot.past.urls) or 'not recorded'})."
        )
    if plan.has_auth and not snapshot.has_auth:
        objections["--allow-no-auth"] = (
            "The snapshot turns authentication off, so anyone can read and write every key."
        )
    if missing := [flag for flag in objections if flag not in options.allowed]:
        raise RecoveryError(
            f"nothing has changed. {' '.join(objections.values())} If it is the right file, add"
            f" {' '.join(missing)}"
        )
    for objection in objections.values():
        print(objection)


def _fate(plan: Plan, party: Party) -> str:
    if party.state is None:
        return "is lost, with any writes that only it has. Keep it down until this has finished"
    if plan.loses_writes(party):
        return f"LOSES the writes that {plan.keeper.name} lacks, and gets a fresh copy"
    return (
        "moves its files aside, and gets a fresh copy" if party.state.index else "gets a fresh copy"
    )


async def _confirm() -> bool:
    """Ctrl-C only cancels the task, so a blocking read would keep waiting."""
    print("Go ahead? [yes/no] ", end="", flush=True)
    await wait_until_true(lambda: bool(select.select([sys.stdin], [], [], 0)[0]), inf)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


@asynccontextmanager
async def _local_file(
    config: NodeConfig, snapshot: str, keys: Keys, origin: int
) -> AsyncIterator[str]:
    """Yield the path of a snapshot in the clear. Copies go to the data directory, and are deleted
    afterwards.
    """
    stage, path = Path(staged_paths(config, str(origin))[0]), snapshot
    downloaded, plain = stage / "downloaded.db", stage / "snapshot.db"
    with deleted_afterwards(downloaded), deleted_afterwards(plain):
        if snapshot.startswith(("http://", "https://")):
            await download(config, snapshot, path := str(downloaded))
        if await asyncio.to_thread(_decrypt, path, plain, keys, snapshot):
            path = str(plain)
        yield path


def _decrypt(path: str, plain: Path, keys: Keys, name: str) -> bool:
    """Write `plain` if the file is encrypted, and return whether it is."""
    if os.path.isdir(path) or not is_encrypted(path):
        return False
    plain.parent.mkdir(0o700, parents=True, exist_ok=True)
    with open(path, "rb") as source, plain.open("wb") as target:
        keys.unpack(source, target, name)
    return True


def _read(path: str, name: str) -> Contents:
    if os.path.isdir(path):
        raise RestoreError(f"{name} is a directory. `eskerctl backup restore` writes a snapshot")
    found = digests(path)
    if found is None or found[0] != found[1]:
        raise RestoreError(f"{name} is not a complete snapshot: it lacks a valid digest")
    try:
        return read_contents(path)
    except (ConversionError, MvccError) as error:
        raise RestoreError(str(error)) from error


async def _stage(config: NodeConfig, path: str, origin: int) -> None:
    """Build a one-member cluster. The member bumps its revision when it takes it."""
    data_dir, wal_dir = staged_paths(config, str(origin))
    urls = config.own_peer_urls
    await asyncio.to_thread(
        restore_snapshot,
        path,
        name=config.name,
        data_dir=data_dir,
        wal_dir=wal_dir,
        initial_cluster=",".join(f"{config.name}={url}" for url in urls),
        initial_cluster_token=config.initial_cluster_token,
        initial_advertise_peer_urls=",".join(urls),
    )


async def download(config: NodeConfig, url: str, path: str) -> None:
    """With peer TLS, the server must have a certificate that is valid for this member's host."""
    tls = peer_dialer(config) if url.startswith("https://") else None
    host = urlsplit(config.own_peer_urls[0]).hostname if tls else None
    os.makedirs(os.path.dirname(path), mode=0o700)
    pauses, timeout = list(DNS_PAUSES), aiohttp.ClientTimeout(sock_connect=CONNECT_SECONDS)
    try:
        async with aiohttp.ClientSession(timeout=timeout) as session:
            get = partial(
                session.get, url, ssl=tls.context() if tls else True, server_hostname=host
            )
            while (response := await get()).status != 200:
                refusal = f"{url}: {(await response.text(errors='replace')).strip()}"
                if response.status != 403 or tls or not pauses:
                    raise RestoreError(refusal)
                print(f"{refusal}. Trying again, in case DNS is out of date", flush=True)
                await asyncio.sleep(pauses.pop())
            with await asyncio.to_thread(open, path, "wb") as file:
                async for chunk in response.content.iter_any():
                    file.write(chunk)
    except aiohttp.ClientError as error:
        raise RestoreError(f"{url}: {str(error) or type(error).__name__}") from error
