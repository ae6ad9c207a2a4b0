"""What a backup can restore, judging by the names of its files."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import groupby, pairwise, takewhile
from typing import NamedTuple, Self

from esker.backup.destination import Destination, open_destination
from esker.backup.errors import BackupError, BadBackupFile, MissingKey
from esker.backup.files import (
    CHANGES,
    SNAPSHOTS,
    Epoch,
    File,
    cluster_of,
    epoch_of,
    list_files,
    list_generations,
    parse_name,
    read_changes,
)
from esker.backup.moments import Moment, show_time
from esker.encryption import NO_KEYS, Keys

HOLE_SECONDS = 30
"""With no file for longer than this, the backup does not know when its revisions were written."""


class Span(NamedTuple):
    """The revisions [first, last] can all be restored. `start` and `end` are Unix seconds."""

    first: int
    last: int
    start: float
    end: float


@dataclass(frozen=True)
class Generation:
    """An unbroken run of one cluster's files. Both lists are sorted by revision."""

    name: str
    snapshots: list[File]
    changes: list[File]

    @classmethod
    def read(cls, destination: Destination, name: str, since: float = 0) -> Self:
        """List a generation, without the change files from before the time `since`."""
        # In this order, so that a snapshot that a listed change file names is listed too.
        changes = _list_changes(destination, name, since)
        return cls(name, sorted(list_files(destination, name, SNAPSHOTS)), changes)

    @property
    def files(self) -> list[File]:
        return self.snapshots + self.changes

    @property
    def cluster_id(self) -> int:
        return cluster_of(self.name)

    @property
    def epoch(self) -> Epoch:
        return epoch_of(self.name)

    @property
    def extent(self) -> Span:
        """What the files cover from the first to the last, ignoring any gaps."""
        return _extent(self.files)

    @property
    def current_at(self) -> float:
        """When it was last up to date, in Unix seconds; 0 if never."""
        return max((f.time for f in self.files if not f.late), default=0)

    @property
    def last_changes(self) -> File | None:
        return max(self.changes, key=lambda file: (file.last, file.time), default=None)

    @property
    def newest_files(self) -> list[File]:
        """The files that its latest point is restored from, and is continued from."""
        snapshot = self.snapshots[-1:]
        since = (snapshot[0].last, snapshot[0].time) if snapshot else (0, 0)
        return snapshot + [file for file in self.changes if (file.last, file.time) >= since]

    def includes(self, moment: Moment | None) -> bool:
        if moment is None:
            return True
        if isinstance(moment, int):
            return self.extent.first <= moment <= self.extent.last
        return self.extent.start <= moment.timestamp() <= self.extent.end

    def without_retired(self, keys: Keys, revision: int) -> Self:
        """Leave out the change files that `keys` do not open, and that are older than the snapshot
        from which `revision` is restored. On an idle cluster, they have that snapshot's revision.
        """
        base = max((file for file in self.snapshots if file.last <= revision), default=None)
        if base is None:
            return self
        older = (file for file in self.changes if file.last <= base.last and file.time < base.time)
        return self.without({file.name for file in older if not keys.opens(file.key)})

    def without(self, names: Collection[str]) -> Self:
        return replace(
            self,
            snapshots=[file for file in self.snapshots if file.name not in names],
            changes=[file for file in self.changes if file.name not in names],
        )

    def chain(self, start: int, stop: int | None = None) -> list[File]:
        """Return the change files from revision `start` to `stop`, or to the first gap."""
        chain, reached = [], start
        for file in self.changes:
            if file.after > reached or (stop is not None and reached >= stop):
                break
            if file.last > reached:
                chain.append(file)
                reached = file.last
        return chain

    def reach(self, start: int) -> int:
        """Return the revision to which the change files lead from `start`."""
        return max((file.last for file in self.chain(start)), default=start)

    def plan(self, revision: int) -> tuple[File, list[File]] | None:
        """Return the snapshot and the change files that restore `revision`, if there are any."""
        for snapshot in reversed(self.snapshots):
            if snapshot.last <= revision:
                chain = self.chain(snapshot.last, revision)
                # An older snapshot would run into the same gap.
                return (snapshot, chain) if [snapshot, *chain][-1].last >= revision else None
        return None

    def spans(self) -> list[Span]:
        """Return what can be restored, oldest first."""
        spans: list[Span] = []
        for snapshot in self.snapshots:
            if not spans or snapshot.last > spans[-1].last:
                first, last = snapshot.last, self.reach(snapshot.last)
                inside = [file for file in self.changes if first <= file.last <= last]
                spans.append(_extent(inside or [snapshot])._replace(first=first))
        return spans

    def missing_snapshots(self, named: Iterable[str]) -> list[str]:
        """Return those of the `named` snapshots that are gone although they have not expired."""
        start = self.extent.start
        files = filter(None, map(parse_name, named))
        return sorted(f.name for f in files if f not in self.snapshots and f.time >= start)

    def time_of(self, revision: int) -> float:
        """Return when `revision` was backed up."""
        # Later files count only if none has the revision, since the clock may have stepped back.
        files = sorted(file for file in self.files if file.last >= revision)
        holding = [file for file in files if file.after < revision or file.last == revision]
        return min(file.time for file in holding or files[:1])


def _extent(files: list[File]) -> Span:
    times = [file.time for file in files]
    first, last = min(file.after for file in files), max(file.last for file in files)
    return Span(first, last, min(times), max(times))


class Point(NamedTuple):
    """A state of a cluster."""

    generation: Generation
    revision: int

    def __str__(self) -> str:
        return f"revision {self.revision} ({show_time(self.generation.time_of(self.revision))})"


class SeveralEpochs(BackupError):
    """A person has to choose among `candidates`, one point for each epoch, oldest first."""

    def __init__(self, candidates: list[Point]) -> None:
        names = " and ".join(each.generation.name for each in candidates)
        super().__init__(f"the point is ambiguous: choose among {names} with --generation")
        self.candidates = candidates


def read_generations(destination: Destination) -> list[Generation]:
    """List everything, sorted by epoch and last revision. A step of the clock changes neither."""
    found = (Generation.read(destination, name) for name in list_generations(destination))
    return sorted(
        (each for each in found if each.snapshots or each.changes),
        key=lambda each: (each.epoch, each.extent.last, bool(each.plan(each.extent.last))),
    )


def latest_point(generations: list[Generation]) -> Point:
    """Return the end of the backup, even if it cannot be restored. That must not pass unnoticed."""
    return Point(generations[-1], generations[-1].extent.last)


def latest_restorable(generations: list[Generation]) -> Point | None:
    points = [Point(each, span.last) for each in generations for span in each.spans()]
    return max(reversed(points), key=lambda p: (p.generation.epoch, p.revision), default=None)


@dataclass(frozen=True)
class Catalog:
    """A listing of a destination, in the order of `read_generations`.

    `generations` are the selected ones among `everything`, and there is at least one.
    """

    destination: Destination
    generations: list[Generation]
    everything: list[Generation]

    @classmethod
    def read(cls, url: str, generation: str = "", keys: Keys = NO_KEYS) -> Self:
        """List a destination, selecting only `generation` if given. Raises BackupError if empty."""
        destination = open_destination(url, keys)
        found = read_generations(destination)
        generations = [each for each in found if generation in ("", each.name)]
        if generation and not generations:
            raise BackupError(f"{url} has no generation {generation}: see `eskerctl backup list`")
        if not generations:
            raise BackupError(f"{url} has no backup: name the destination of `eskerctl backup run`")
        return cls(destination, generations, found)

    @property
    def highest(self) -> int:
        return max(each.extent.last for each in self.everything)

    @property
    def epochs(self) -> list[list[Generation]]:
        """The selected generations by epoch, oldest first. An earlier epoch counts only if it has a
        snapshot: a backup that starts before its destination is mounted leaves stray files.
        """
        *earlier, last = (list(group) for _, group in groupby(self.generations, lambda g: g.epoch))
        return [*(epoch for epoch in earlier if any(each.snapshots for each in epoch)), last]

    def times(self, cluster_id: int | None = None) -> list[tuple[float, int]]:
        """Return (Unix seconds, revision at that time) for the newest generation, ascending in
        both. A time that the clock has shown twice means the first, as in `locate`.
        """
        epoch = self._current_epoch(cluster_id)
        newest, samples, latest = set(epoch[-1].changes), [], -math.inf
        for file in _readings(epoch):
            if file.time >= latest and file in newest:
                samples.append((file.time, file.last))
            latest = max(latest, file.time)
        return samples

    def locate(self, moment: Moment | None, cluster_id: int | None = None) -> Point:
        """Return the state at `moment`, or the latest one. It never includes a later write, so
        a time that the clock has shown twice means the first.

        With `cluster_id`, only that cluster's newest epoch is searched. Otherwise, this raises
        SeveralEpochs if there are several, unless the moment is only in the oldest: any other may
        be a cluster that came back empty. Raises BackupError if the moment is outside the backup,
        or cannot be restored because a file is missing.
        """
        epochs = self.epochs if cluster_id is None else [self._current_epoch(cluster_id)]
        matching = [found for each in epochs if (found := _including(each, moment))]
        if not matching:
            assert moment is not None
            raise self._outside(moment)
        if len(epochs) > 1 and matching != [_including(epochs[0], moment)]:
            raise SeveralEpochs([self._candidate(each, moment) for each in epochs])
        return self._locate(matching[0], moment)

    def _candidate(self, epoch: list[Generation], moment: Moment | None) -> Point:
        """Return the state at `moment` if the epoch has it, and otherwise the best that it has."""
        if found := _including(epoch, moment):
            with suppress(BackupError):
                return self._locate(found, moment)
        return latest_restorable(epoch) or latest_point(epoch)

    def _locate(self, generations: list[Generation], moment: Moment | None) -> Point:
        """All `generations` include the moment. They are of one epoch, so any of them will do."""
        if moment is None:
            points = [latest_point(generations)]
        elif isinstance(moment, int):
            points = [Point(each, moment) for each in generations]
        else:
            epoch = [each for each in self.generations if each.epoch == generations[0].epoch]
            points = _at_time(generations, _readings(epoch), moment.timestamp())
        point = ([each for each in points if each.generation.plan(each.revision)] or points)[-1]
        if isinstance(moment, datetime):
            self._check_nothing_missing_after(point, moment.timestamp())
            point = _without_later_states(point, moment.timestamp())
        if point.generation.plan(point.revision) is None:
            raise self.unrestorable(point)
        return point

    def unrestorable(self, point: Point, cause: str = "") -> BackupError:
        """Return the error for a point whose generation lacks a file, with the alternatives."""
        spans = point.generation.spans()
        before = [Point(point.generation, s.last) for s in spans if s.last < point.revision]
        before = before or [
            Point(each, span.last)
            for each in self.generations
            if each.epoch == point.generation.epoch and each.name != point.generation.name
            for span in each.spans()
            if span.last < point.revision
        ]
        after = [Point(point.generation, s.first) for s in spans if s.first > point.revision]
        message = f"revision {point.revision} cannot be restored: {cause or self._cause(point)}."
        if before:
            message += f" The latest point before it that can be restored is {before[-1]}."
        if after:
            message += f" The next one is {after[0]}."
        return BackupError(message if before or after else f"{message} No other point can either.")

    def describe_gap(self, generation: Generation, reached: int) -> str:
        """Name the missing file that should follow revision `reached`."""
        following = next((file for file in generation.changes if file.after > reached), None)
        if following is None:
            return f"the changes after revision {reached} are missing"
        try:
            name = read_changes(self.destination, following).previous
        except (BadBackupFile, MissingKey) as error:
            return f"the changes after revision {reached} are missing, and {error}"
        return f"{name} is missing (the gap is from revision {reached + 1} to {following.after})"

    def _check_nothing_missing_after(self, point: Point, at: float) -> None:
        """A file that is missing right after `point` may have been written before `at`."""
        generation, revision = point
        continued = generation.chain(revision, revision + 1)
        idle = any(file.last == revision and file.time >= at for file in generation.changes)
        if not continued and not idle and any(f.after > revision for f in generation.changes):
            raise BackupError(
                f"{self.describe_gap(generation, revision)}, so the state at {show_time(at)} is"
                f" unknown. The last known one before it is {point}"
            )

    def _cause(self, point: Point) -> str:
        generation = point.generation
        if earlier := [span for span in generation.spans() if span.first <= point.revision]:
            return self.describe_gap(generation, earlier[-1].last)
        # The files after a snapshot name it, once its upload has finished.
        named = (
            read_changes(self.destination, file).snapshot
            for file in generation.changes
            if file.last >= point.revision
        )
        if missing := generation.missing_snapshots([next(filter(None, named), "")]):
            return f"{missing[0]} is missing"
        return f"{generation.name} has no snapshot from before it"

    def _current_epoch(self, cluster_id: int | None) -> list[Generation]:
        found = [each for each in self.generations if cluster_id in (None, each.cluster_id)]
        if not found:
            raise BackupError(
                f"{self.destination.url} has no backup of cluster {cluster_id:x}. Check"
                " --endpoints. If this cluster was restored from the backup, `undo` can read it"
                f" with --generation {self.generations[-1].name}"
            )
        return [each for each in found if each.epoch == found[-1].epoch]

    def _outside(self, moment: Moment) -> BackupError:
        what = f"revision {moment}" if isinstance(moment, int) else show_time(moment.timestamp())
        covered = "; ".join(
            f"{show_time(span.start)} to {show_time(span.end)}"
            f" (revisions {span.first} to {span.last})"
            for each in self.generations[-3:]
            for span in each.spans()
        )
        return BackupError(
            f"{what} is outside the backup, which covers {covered or 'nothing'}."
            " Give a time or revision in that range"
        )


def _list_changes(destination: Destination, generation: str, since: float) -> list[File]:
    files = sorted(list_files(destination, generation, CHANGES, since))
    if any(one.last < other.after for one, other in pairwise(files)):
        # A directory listing can miss a file that is added meanwhile, yet include the next one.
        last = max(file.last for file in files)
        again = list_files(destination, generation, CHANGES, since)
        files = sorted(file for file in again if file.last <= last)
    return files


def _including(generations: list[Generation], moment: Moment | None) -> list[Generation]:
    return [each for each in generations if each.includes(moment)]


def _without_later_states(point: Point, at: float) -> Point:
    """Users and roles change without a revision, so one revision can have several states."""
    generation, revision = point
    later = {f.name for f in generation.files if f.after == f.last == revision and f.time > at}
    earlier = generation.without(later)
    return Point(earlier, revision) if earlier.plan(revision) else point


def _readings(generations: list[Generation]) -> list[File]:
    """Return the files that tell the revision at their time, in the order of the revisions."""
    files: list[File] = []
    for each in generations:
        files += [file for file in each.changes if not file.late] or each.snapshots
    # The file that has a revision's changes precedes the idle ones, whatever the clock said.
    return sorted(files, key=lambda file: (file.last, file.after == file.last, file.time))


def _at_time(generations: list[Generation], readings: list[File], at: float) -> list[Point]:
    """Return the point at the time `at` in each generation that knows it, or raise BackupError.

    `readings` are those of the whole epoch. From the first one that is later than `at` on, all are
    too late, even if the clock has stepped back since.
    """
    in_time = set(takewhile(lambda file: file.time <= at, readings))
    repeated = [file for file in readings if file.time <= at and file not in in_time]
    points = []
    for generation in generations:
        files = _readings([generation])
        before = next((file for file in reversed(files) if file in in_time), None)
        after = next((file for file in files if file not in in_time), None)
        next_revision = after.last if after else generation.extent.last
        if before:
            was_idle = next_revision == before.last and not repeated
            if was_idle or at - before.time <= HOLE_SECONDS:
                points.append(Point(generation, before.last))
    if points:
        return points
    if repeated:
        raise BackupError(
            f"the backup's clock stepped back, so the state at {show_time(at)} is uncertain. Choose"
            f" a revision: the clock last reached that time at revision {repeated[-1].last}"
        )
    since = Point(generation, before.last if before else generation.extent.first)
    raise BackupError(
        f"the backup was not up to date at {show_time(at)}. Choose a revision between"
        f" {since} and {Point(generation, next_revision)}"
    )
