"""When a schedule's ticks fall, and what its key stores. Nothing here reads a clock.

The key is `LOCK.ticks/NAME`. Its value is a `Position` as JSON, or only the time of the last tick.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from math import inf
from typing import Annotated, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from cronsim import CronSim, CronSimError
from msgspec.structs import replace

from esker.protocol.kv import KeyValue

INFIX = b".ticks/"
EPOCH = datetime.fromtimestamp(0, UTC)

_INSTANT = timedelta(microseconds=1)
_Time = Annotated[datetime, msgspec.Meta(tz=True)]
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A schedule's definition: either `every` and `offset`, or `cron` and `tz`."""

    every: float | None = None
    offset: float = 0
    cron: str | None = None
    tz: str | None = None

    @classmethod
    def of(
        cls, *, every: float | None, offset: float, cron: str | None, tz: str | ZoneInfo | None
    ) -> Rule:
        """Check the arguments of `Lock.ticks`. Raises ValueError."""
        if cron is None:
            if every is None or tz is not None:
                raise ValueError("give either `every`, which counts in UTC, or `cron` and its `tz`")
            if not (isinstance(every, int | float) and 0.001 <= every < inf):
                raise ValueError(f"`every` must be in seconds, from 0.001 up, not {every!r}")
            return cls(every=float(every), offset=float(offset % every))
        if every is not None or offset:
            raise ValueError("`cron` cannot be combined with `every` or `offset`")
        fields = _NICKNAMES.get(cron.strip(), cron).split() if isinstance(cron, str) else []
        # cronsim also takes a field for seconds, but then repeats a tick when the clocks go back.
        if len(fields) != 5:
            raise ValueError(
                f"`cron` must have five fields, as in '0 3 * * *', or be one of "
                f"{', '.join(_NICKNAMES)}, not {cron!r}"
            )
        rule = cls(cron=" ".join(fields), tz="UTC" if tz is None else str(tz))
        try:
            rule.after(EPOCH)
        except CronSimError as error:
            raise ValueError(f"`cron` is invalid: {error} in {cron!r}") from None
        except StopIteration:
            raise ValueError(f"`cron` matches no date: {cron!r}") from None
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(
                f"`tz` must be a name such as 'Europe/Berlin', not {tz!r}; "
                "if this system has no time zones, install the package tzdata"
            ) from None
        return rule

    def after(self, moment: datetime) -> datetime:
        """Return the first tick that is later than `moment`, in UTC."""
        if self.every is not None:
            period, origin = timedelta(seconds=self.every), EPOCH + timedelta(seconds=self.offset)
            return moment - (moment - origin) % period + period
        assert self.cron is not None and self.tz is not None, self
        times = CronSim(
            self.cron, moment.astimezone(UTC if self.tz == "UTC" else ZoneInfo(self.tz))
        )
        # At the second 02:10 of a night, cronsim returns the first 02:30, which has passed.
        while (tick := next(times).astimezone(UTC)) <= moment:
            pass
        return tick

    def has(self, moment: datetime) -> bool:
        return self.after(moment - _INSTANT) == moment

    def latest(self, first: datetime, moment: datetime) -> datetime:
        """Return the last tick from the tick `first` up to `moment`. It bisects a long gap."""
        tick, bound = first, moment
        while (tick_after := self.after(tick)) <= moment:
            middle = tick_after + (bound - tick_after) / 2
            tick = self.after(middle)
            if tick > moment:
                tick, bound = tick_after, middle
        return tick


class Position(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far a schedule has come.

    - `reached`: the time of its last tick or change, which some holder's clock has shown.
    - `last`: the last tick that was committed, under any rule.
    - `next`: the first one that was not. Like `rule`, it is None if only a time was stored.
    """

    reached: _Time
    rule: Rule | None = None
    last: _Time | None = None
    next: _Time | None = None

    @classmethod
    def at_tick(cls, rule: Rule, tick: datetime) -> Position:
        return cls(tick, rule, last=tick, next=rule.after(tick))

    @classmethod
    def decode(cls, value: bytes) -> Position:
        """Raises ValueError."""
        if value.startswith(b"{"):
            return msgspec.json.decode(value, type=cls)
        last = msgspec.convert(value.decode(), _Time)
        return cls(last, last=last)

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


def continued(stored: Position | None, rule: Rule, now: datetime) -> Position:
    """Return the position from which `rule` goes on. It equals `stored` if nothing has changed."""
    if stored is None:
        # An interval starts with the tick of the current period.
        return Position(now, rule, next=rule.after(now - timedelta(seconds=rule.every or 0)))
    last = stored.last
    if stored.rule is None and last is not None and rule.has(last):
        return Position.at_tick(rule, last)
    # The stored zone is never loaded, because an update of the time zone database can drop its
    # name. Such an update can also move a tick, just as an edit does.
    old = stored.rule or rule
    if old.cron:
        old = replace(old, tz=rule.tz or "UTC")
    if stored.next is not None and old == rule and rule.has(stored.next):
        return replace(stored, rule=rule)
    reached = max(now, stored.reached)
    tick = rule.after(reached)
    if last is not None and _is_repeat(last, old, tick, rule):
        tick = rule.after(tick)
    if (rule, tick) == (stored.rule, stored.next):
        return stored
    return Position(reached, rule, last, tick)


def _is_repeat(last: datetime, old: Rule, tick: datetime, new: Rule) -> bool:
    """Return whether `tick` follows `last` within half a period, by both rules.

    If a nightly job has run at 03:00, and is moved to 04:00 at 03:30, it must not run again.
    """
    period = 2 * (tick - last)
    # `last` is not a tick of `old` if that rule was itself replaced before it had one.
    old_tick = old.after(last - _INSTANT)
    is_old_longer = old.after(old_tick) - old_tick > period
    return is_old_longer and new.after(tick - period - _INSTANT) == tick


class Schedule(NamedTuple):
    """What is stored about a schedule, from `read_schedule`. Times are in UTC.

    Attributes:
        lock: The name of its lock or election.
        name: Its own name.
        last: The last tick that was committed, if any.
        next: The next tick. It is in the past if nobody runs the schedule. This and the definition
            are None if only the last tick was stored.
        every: As in `Lock.ticks`, like `offset`, `cron` and `tz`.
    """

    lock: str
    name: str
    last: datetime | None
    next: datetime | None
    every: float | None
    offset: float
    cron: str | None
    tz: str | None

    @property
    def definition(self) -> str:
        """The definition as text, such as `0 3 * * * Europe/Berlin` or `every 60s`, if known."""
        if self.every is None:
            return f"{self.cron} {self.tz}" if self.cron else ""
        offset = f" offset {self.offset:.12g}s" if self.offset else ""
        return f"every {self.every:.12g}s{offset}"


def check_schedule(
    *, every: float | None = None, offset: float = 0, cron: str | None = None, tz: str | None = None
) -> None:
    """Raise ValueError if `Lock.ticks` would, so that a mistake shows before any election."""
    Rule.of(every=every, offset=offset, cron=cron, tz=tz)


def read_schedule(pair: KeyValue) -> Schedule | None:
    """Return the schedule that a key `LOCK.ticks/NAME` stores, or None for any other pair."""
    lock, infix, name = pair.key.partition(INFIX)
    if not infix:
        return None
    try:
        position = Position.decode(pair.value)
    except ValueError:
        return None
    rule = position.rule or Rule()
    return Schedule(
        lock.decode(errors="backslashreplace"),
        name.decode(errors="backslashreplace"),
        position.last,
        position.next,
        rule.every,
        rule.offset,
        rule.cron,
        rule.tz,
    )
