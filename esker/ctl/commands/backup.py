"""`backup run|list|verify|restore|replay|delete`."""

from __future__ import annotations

import heapq
import logging
import os
import shlex
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import NoReturn

import click

from esker.backup import verification
from esker.backup.catalog import (
    HOLE_SECONDS,
    Catalog,
    Point,
    SeveralEpochs,
    latest_point,
    latest_restorable,
    read_generations,
)
from esker.backup.continuity import describe_epochs
from esker.backup.destination import Destination, open_destination
from esker.backup.errors import BackupError
from esker.backup.files import delete_files
from esker.backup.keeper import Keeper
from esker.backup.live_keys import LiveKeys, side_by_side, summarize
from esker.backup.moments import Moment, show_time
from esker.backup.rebuild import (
    UNKNOWN_TTL_SECONDS,
    Restored,
    describe_unconfirmed,
    last_confirmed,
    open_history,
    write_snapshot,
)
from esker.backup.replay import replay_tail
from esker.backup.shipper import Shipper
from esker.backup.status import Status
from esker.client.settings import Settings
from esker.ctl.executable import ESKERCTL
from esker.ctl.key_file import KEY_FILE, PLAIN
from esker.ctl.listening import host_and_port, serve_metrics
from esker.ctl.options import (
    BAD_ARGUMENTS,
    IO_ERROR,
    Duration,
    MomentType,
    confirm,
    fail,
    is_set,
    new_client,
    takes,
    until_interrupted,
)
from esker.ctl.output import emit
from esker.ctl.parsing import Group
from esker.ctl.progress import TERMINAL
from esker.encryption import NO_KEYS, Keys
from esker.node.files.restore import BUMP_MAX, RestoreError, bumped, revision_by_clock
from esker.node.runtime.interpreter import tune_heap
from esker.objects.quoting import quoted
from esker.objects.units import human_duration
from esker.raft.net.sockets import dual_stack_socket

PROBE_SECONDS = 2.0
"""The default timeout of `run`, after which it tries the next member."""
SAMPLES = 3
"""How many keys or leases a message names."""

_TO = click.option("--to", type=MomentType(), help="a revision, 10m (ago) or 03:12 [the latest]")
_GENERATION = click.option("--generation", default="", help="use only this generation")
_LEASE_TTL = click.option(
    "--lease-ttl",
    type=click.IntRange(1),
    default=UNKNOWN_TTL_SECONDS,
    help="seconds, for a lease whose TTL the backup lacks [30 days]",
)
_OLD_AUTH = click.option(
    "--old-auth", is_flag=True, help="accept users and roles that have been changed since"
)


@click.group("backup", cls=Group)
def backup() -> None:
    """Back up continuously, and restore to a point in time.

    A destination is a directory or s3://BUCKET/PREFIX.
    """


@backup.command("run")
@takes("url", error="backup run expects a destination")
@click.option("--snapshot-interval", type=Duration(), default="1h", help="between snapshots [1h]")
@click.option("--retention", type=Duration(), default="24h", help="how far back to keep [24h]")
@click.option("--listen-metrics", default="", help="HOST:PORT to serve /metrics on")
@click.option(
    "--listen-restore", default="", help="HOST:PORT at which `esker recover` gets snapshots"
)
@KEY_FILE
@click.option("--plain", is_flag=True, help="start a new backup without a key, in the clear")
@until_interrupted
def run(
    *,
    url: str,
    snapshot_interval: float,
    retention: float,
    listen_metrics: str,
    listen_restore: str,
    keys: Keys,
    plain: bool,
) -> None:
    """Ship all changes every second, and snapshots periodically: backup run <destination>.

    A new destination needs --key-file or --plain. If authentication is enabled, or ever will be,
    pass a --user that has the root role.
    """
    destination = open_destination(url, keys)
    if min(snapshot_interval, retention) < 1:
        fail("--snapshot-interval and --retention must be at least 1s", BAD_ARGUMENTS)
    if keys and plain:
        fail(f"--plain contradicts the key in {keys.path}. Leave one of them out", BAD_ARGUMENTS)
    if keys.are_public:
        problem = "the backup reads its own files, to check each snapshot and to continue"
        fail(f"{problem}. Give the private key in --key-file", BAD_ARGUMENTS)
    tune_heap()
    client, status = new_client(no_deadline=True), Status()
    if listen_metrics:
        serve_metrics(listen_metrics, status)
    if listen_restore:
        if keys and not os.path.isfile(keys.path):
            fail("--listen-restore reads --key-file again, so that cannot be a pipe", BAD_ARGUMENTS)
        _serve_snapshots(listen_restore, destination, client.settings)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("esker").setLevel(logging.INFO)
    keeper = Keeper(client, destination, status, interval=snapshot_interval, retention=retention)
    threading.Thread(target=_exit_on_error, args=[keeper.run], daemon=True).start()
    signal.signal(signal.SIGTERM, _stop)
    timeout = client.settings.timeout or PROBE_SECONDS
    Shipper(client.with_options(timeout=timeout), destination, status, needs_key=not plain).run()


def _stop(*_: object) -> NoReturn:
    raise SystemExit(0)


def _exit_on_error(work: Callable[[], None]) -> None:
    """Without this, a bug in a thread would leave a backup that looks alive."""
    try:
        work()
    except Exception:
        logging.getLogger(__name__).exception("stopping after an unexpected error")
        os._exit(1)


def _serve_snapshots(address: str, destination: Destination, settings: Settings) -> None:
    from esker.backup.serving import SnapshotServer  # aiohttp is slow to import.

    try:
        server = SnapshotServer(destination, settings, ESKERCTL)
        host, port = host_and_port(address)
        listener = dual_stack_socket(host, port) or socket.create_server((host, port))
    except (OSError, ValueError) as error:
        fail(f"cannot serve snapshots on {address}: {error}", BAD_ARGUMENTS)
    serve = partial(server.run, listener)
    threading.Thread(target=_exit_on_error, args=[serve], daemon=True).start()


@backup.command("list")
@takes("url", error="backup list expects a destination")
@KEY_FILE
def list_spans(url: str, keys: Keys) -> None:
    """Show the ranges of time and revisions that can be restored: backup list <destination>."""
    catalog = Catalog.read(url, keys=keys)
    found = []
    for generation in catalog.generations:
        for span in generation.spans():
            start, end = show_time(span.start), show_time(span.end)
            found.append((start, end, span.first, span.last, generation.name))
            if span.last < generation.extent.last:
                click.echo(f"Warning: {catalog.describe_gap(generation, span.last)}", err=True)
    if len(catalog.epochs) > 1:
        advice = "If the cluster has the right data, `backup verify` says how to delete the rest."
        if not keys and any(file.key for each in catalog.generations for file in each.snapshots):
            advice += " Both commands need --key-file."
        click.echo(f"Warning: {describe_epochs(catalog.destination)}. {advice}", err=True)
    if not found:
        fail(f"{url} has changes, but no snapshot to apply them to")
    names = ("from", "to", "first_revision", "last_revision", "generation")
    emit(
        simple=["{} to {}, revisions {} to {}, generation {}".format(*row) for row in found],
        json=lambda: [dict(zip(names, row, strict=True)) for row in found],
        fields=[pair for row in found for pair in zip(names, row, strict=True)],
        table=([name.replace("_", " ").upper() for name in names], found),
    )


@backup.command("verify")
@takes("url", error="backup verify expects a destination")
@_GENERATION
@KEY_FILE
def verify(url: str, generation: str, keys: Keys) -> None:
    """Check that the present could be restored: backup verify <destination>.

    Checks every file, restores the latest point, and compares it with the running cluster and with
    the newest snapshot. With --generation, it checks only the files. Changes nothing, and needs
    temporary space for three copies of the database.
    """
    client = None if generation else new_client()
    catalog = Catalog.read(url, generation, keys)
    try:
        found = list(
            verification.verify(catalog, client, TERMINAL, cluster_required=is_set("endpoints"))
        )
    except OSError as error:
        fail(f"cannot write a temporary file: {error.strerror}. Set TMPDIR", IO_ERROR)
    emit(
        simple=[": ".join(verdict) for verdict in found],
        json=lambda: [verdict._asdict() for verdict in found],
        fields=[(verdict.part, verdict.result) for verdict in found],
        table=(("PART", "RESULT", "DETAIL"), found),
    )
    if any(verdict.result == verification.FAILED for verdict in found):
        fail("the backup did not pass verification")


@backup.command("restore")
@takes("url", "path", error="backup restore expects a destination and a new file")
@_TO
@_GENERATION
@_LEASE_TTL
@_OLD_AUTH
@click.option(
    "--bump-revision",
    type=click.IntRange(0, BUMP_MAX),
    help="raise the revision and compact all history, so that clients reload; 0 keeps both"
    " [beyond any that the cluster can have reached]",
)
@KEY_FILE
@PLAIN
def restore(
    *,
    url: str,
    path: str,
    keys: Keys,
    plain: bool,
    to: Moment | None,
    generation: str,
    lease_ttl: int,
    old_auth: bool,
    bump_revision: int | None,
) -> None:
    """Write a snapshot of any point in the backup: backup restore <destination> <new file>.

    Give the file to `esker recover --snapshot` or `eskerctl snapshot restore`. With --key-file, it
    is encrypted too, so add --plain for `etcdutl snapshot restore`.
    """
    if os.path.lexists(path):
        fail(f"{path} already exists. Delete it, or choose another name")
    catalog = Catalog.read(url, generation, keys)
    point = _locate(catalog, to, old_auth=old_auth)
    if bump_revision is None:
        bump_revision = bumped(catalog.highest, revision_by_clock()) - catalog.highest
    keys = NO_KEYS if plain else keys
    try:
        result = write_snapshot(
            catalog,
            point,
            path,
            bump=bump_revision,
            lease_ttl=lease_ttl,
            old_auth=old_auth,
            keys=keys,
            reporter=TERMINAL,
        )
    except OSError as error:
        fail(f"cannot write {path} or a temporary file: {error.strerror}", IO_ERROR)
    lines = [f"Restored {point} to {path}{', which is encrypted' if keys else ''}."]
    if bump_revision:
        lines.append(
            f"In the file, the revision was bumped to {result.revision} and marked compacted, which"
            " makes watchers reload."
        )
    lines.append(
        f"Users and roles are those of the snapshot from {show_time(result.snapshot_time)}, with"
        f" authentication {'enabled' if result.auth.enabled else 'disabled'}. Leases start again"
        " with their full TTL."
    )
    if result.wanted_auth.enabled and not result.auth.covers(result.wanted_auth):
        state = "out of date" if result.auth.enabled else "disabled, so anyone can read the data"
        click.echo(f"Warning: authentication is {state}.", err=True)
    lines += _next_steps([path, *keys.option], result, point.revision)
    _warn_of_leases(result.guessed, lease_ttl)
    facts = {
        "restored_revision": point.revision,
        "revision": result.revision,
        "snapshot_time": result.snapshot_time,
        "guessed_ttls": len(result.guessed),
    }
    emit(simple=lines, json=lambda: facts, fields=facts.items())


@backup.command("replay")
@takes("url", error="backup replay expects a destination")
@_TO
@_GENERATION
@_LEASE_TTL
@_OLD_AUTH
@click.option("--data-dir", required=True, help="from `eskerctl snapshot restore`, never started")
@click.option("--wal-dir", default="", help="the member's --wal-dir, if it has one")
@KEY_FILE
def replay(
    *,
    url: str,
    keys: Keys,
    to: Moment | None,
    generation: str,
    lease_ttl: int,
    old_auth: bool,
    data_dir: str,
    wal_dir: str,
) -> None:
    """Add the newer changes to a restored esker member: backup replay <destination>.

    This takes seconds whatever the database's size, so the slow restore can run before the
    downtime. Replay every member to the same revision.
    """
    catalog = Catalog.read(url, generation, keys)
    point = _locate(catalog, to, old_auth=old_auth)
    try:
        before, guessed = replay_tail(
            catalog,
            point,
            data_dir,
            wal_dir,
            lease_ttl=lease_ttl,
            old_auth=old_auth,
            reporter=TERMINAL,
        )
    except (RestoreError, OSError) as error:
        fail(str(error))
    _warn_of_leases(guessed, lease_ttl)
    facts = {"previous_revision": before, "revision": point.revision, "guessed_ttls": len(guessed)}
    line = f"Advanced {data_dir} from revision {before} to {point}."
    if before == point.revision:
        line = f"{data_dir} is already at {point}."
    emit(simple=[line], json=lambda: facts, fields=facts.items())


@backup.command("delete")
@takes("url", error="backup delete expects a destination")
@click.option("--generation", "names", multiple=True, required=True, help="may be repeated")
@click.option("-y", "--yes", is_flag=True, help="skip the confirmation prompt")
@KEY_FILE
def delete(url: str, names: Sequence[str], yes: bool, keys: Keys) -> None:
    """Delete generations for good: backup delete <destination> --generation <name>.

    Retention never deletes what the cluster had before it went backwards or was replaced, nor the
    last state before a gap.
    """
    catalog = Catalog.read(url, keys=keys)
    if unknown := set(names) - {each.name for each in catalog.generations}:
        fail(f"{url} has no generation {min(unknown)}: see `eskerctl backup list`")
    newest = catalog.generations[-1]
    ages = (abs(time.time() - file.time) for file in newest.files)
    if newest.name in names and min(ages) < HOLE_SECONDS:
        fail(f"{newest.name} is in use. Stop `backup run`, and wait {HOLE_SECONDS} seconds")
    doomed = [each for each in catalog.generations if each.name in names]
    kept = [each for each in catalog.generations if each.name not in names]
    points = [latest_restorable([each]) or latest_point([each]) for each in doomed + kept[-1:]]
    for point, text in zip(points, _describe(catalog, points), strict=True):
        verb = "delete" if point.generation.name in names else "keep"
        click.echo(f"{verb:6}  {text}", err=True)
    if not yes:
        confirm("This cannot be undone. Continue?")
    for each in doomed:
        delete_files(catalog.destination, each.files)
    if left := [each.name for each in read_generations(catalog.destination) if each.name in names]:
        fail(f"{left[0]} has got new files meanwhile. Stop `backup run`, and delete it again")
    lines = [f"Deleted {each.name}." for each in doomed]
    emit(simple=lines, json=lambda: {"deleted": names}, fields=[("deleted", n) for n in names])


def _locate(catalog: Catalog, to: Moment | None, *, old_auth: bool) -> Point:
    """Like `Catalog.locate`, but if there is a choice, show the candidates and exit. Unless
    `old_auth`, leave out any last changes whose users and roles are unknown.
    """
    try:
        point = catalog.locate(to)
    except SeveralEpochs as error:
        _show_candidates(catalog, error.candidates, to)
        fail("choose one with --generation. Nothing was written")
    confirmed = point if old_auth else last_confirmed(catalog, point)
    if confirmed.revision < point.revision:
        problem = describe_unconfirmed(confirmed, point)
        if isinstance(to, int):
            fail(problem)
        click.echo(f"Warning: leaving out the last changes, because {problem}.", err=True)
    return confirmed


def _show_candidates(catalog: Catalog, candidates: Sequence[Point], to: Moment | None) -> None:
    click.echo(
        "The cluster has gone backwards or was replaced, so there are"
        f" {len(candidates)} generations to choose from. From the oldest to the newest:",
        err=True,
    )
    for point, text in zip(candidates, _describe(catalog, candidates), strict=True):
        outside = "" if point.generation.includes(to) else ". It does NOT include the point in --to"
        click.echo(f"\n  {text}{outside}", err=True)
        if point.generation.plan(point.revision):
            click.echo(f"    {_command_for(point)}", err=True)
    click.echo(err=True)


def _command_for(point: Point) -> str:
    """Return the current command, with its options changed to select `point`."""
    context = click.get_current_context()
    given = context.params | {"generation": point.generation.name, "to": point.revision}
    given["keys"] = context.params["keys"].path or None
    words = ["eskerctl", "backup", str(context.command.name), *context.params["args"]]
    for option in context.command.params:
        value = given.get(option.name or "")
        if isinstance(option, click.Option) and value not in (None, option.get_default(context)):
            words += [option.opts[0]] if option.is_flag else [option.opts[0], str(value)]
    return shlex.join(words)


def _describe(catalog: Catalog, points: Sequence[Point]) -> Iterator[str]:
    """Say what each point holds, and what the others lack. This downloads them all."""
    with ExitStack() as stack:
        found = [_keys_at(catalog, point, stack) for point in points]
        readable = [keys for keys in found if isinstance(keys, LiveKeys)]
        for point, keys in zip(points, found, strict=True):
            if isinstance(keys, LiveKeys):
                others = [each for each in readable if each is not keys]
                yield f"{point.generation.name}: {_describe_keys(point, keys, others)}"
            else:
                yield f"{point.generation.name}: its keys are unknown: {keys}"


def _describe_keys(point: Point, keys: LiveKeys, others: Sequence[LiveKeys]) -> str:
    def only_here() -> Iterator[bytes]:
        joined = side_by_side(keys, heapq.merge(*others))
        return (key for key, _, elsewhere in joined if elsewhere is None)

    total, own = sum(1 for _ in keys), sum(1 for _ in only_here())
    text = f"{_count(total)} at {point}"
    if 0 < own < total:
        text += f"; only here: {_count(own)}"
    if total:
        shown = only_here() if own else (key for key, _ in keys)
        step = max(1, (own or total) // SAMPLES)
        text += f", such as {', '.join(map(quoted, islice(shown, 0, step * SAMPLES, step)))}"
    if total and others and not own:
        text += "; the others have all these keys too"
    return text


def _keys_at(catalog: Catalog, point: Point, stack: ExitStack) -> LiveKeys | Exception:
    try:
        with ExitStack() as files, open_history(catalog, point, TERMINAL) as history:
            spool = files.enter_context(tempfile.TemporaryFile())
            keys = summarize(spool, history.rows(), lambda _: b"")
            stack.push(files.pop_all())
            return keys
    except (BackupError, OSError) as error:
        return error


def _count(keys: int) -> str:
    return "1 key" if keys == 1 else f"{keys} keys"


def _next_steps(file: list[str], result: Restored, restored: int) -> Iterator[str]:
    """`file` is the path, followed by any option that opens it."""
    if not (members := result.members):
        return
    recover = shlex.join(["esker", "recover", "--snapshot", *file])
    yield f"If the members run esker, run `{recover}` with one member's settings."
    yield "  For an embedded member, add only its --data-dir."
    yield "Otherwise, create a new data directory for each member."
    yield "  These are the members of that snapshot. If any are missing, add them to every command:"
    cluster = ",".join(f"{each.name}={url}" for each in members for url in each.peerURLs or ())
    for each in members:
        words = ["eskerctl", "snapshot", "restore", *file, "--name", each.name]
        words += ["--data-dir", f"{each.name}.restored-{restored}", "--initial-cluster", cluster]
        words += ["--initial-advertise-peer-urls", ",".join(each.peerURLs or ())]
        if result.revision == restored:
            words += ["--bump-revision", "0"]
        yield "  " + shlex.join(words)
    yield "  Then stop all members, and start each with its new --data-dir."
    yield "  For etcd, use etcdutl (in 3.4, etcdctl), and add a new --initial-cluster-token."
    if file[1:]:
        yield "  etcd cannot read an encrypted file, so first run this again with --plain."
    yield "Once `backup run` has continued, `backup verify` says how to delete the old generation."


def _warn_of_leases(leases: Sequence[int], ttl: int) -> None:
    if leases:
        samples = ", ".join(f"{lease:x}" for lease in leases[:SAMPLES])
        click.echo(
            f"Warning: the backup lacks the TTL of {len(leases)} of the leases, such as {samples}."
            f" They get {human_duration(ttl)} (--lease-ttl). If one holds a lock whose owner is"
            " gone, use `eskerctl lease revoke`.",
            err=True,
        )
