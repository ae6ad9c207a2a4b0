"""Derives a run's sizes, limits and faults from its seed, favouring extremes to reach rare paths.

Each kind of fault is enabled in only some runs (swarm testing), because faults that always occur
together can mask each other.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random

from tests.simulation.sim_network import LinkFaults

_EXHAUSTING = ("slow download", "slow receiver", "slow database", "no room for a snapshot")
FAULTS = (
    "kill",
    "power cut",
    "blackout",
    "die at",
    "die in a write",
    "pause",
    "partition",
    "one way",
    "flapping",
    "clog",
    "slow disk",
    "sync error",
    "write error",
    "no space",
    "stop",
    "depose",
    "leave behind",
    "transfer",
    "defragment",
    "compact",
    "grow",
    "replace",
    "damage",
    "damage snapshot",
    *_EXHAUSTING,
)
"""The kinds of faults that the nemesis can inject."""

REPAIR_SEEDS = 1_000_000_000
"""Seeds from here on are light runs about self-repair: few requests, slow ticks, much damage."""
OPERATOR_SEEDS = 2_000_000_000
"""Seeds from here on are runs of `operating.py`, which need none of these options."""
RECIPE_SEEDS = 3_000_000_000
"""Seeds from here on are runs of the real client, in `recipes/`, which need none either."""


@dataclass
class Options:
    """The options of one run.

    `faults` maps each kind to its weight, and `pause` is the mean number of seconds between faults.
    Runs with an administrator use authentication. With `rejoins`, members that have served are
    restarted with `--initial-cluster-state=existing`. `duration` scales the time of the faults, and
    `sweep_seconds` is the longest period of the members' housekeeping. `log_bytes` is the limit of
    the Raft log, to which `footprint.py` scales the others.
    """

    members: int
    clients: int
    watchers: int
    lease_clients: int
    lockers: int
    keys: int
    think: float
    client_timeout: float
    faults: dict[str, int]
    pause: float
    links: LinkFaults
    sync_seconds: tuple[float, float]
    commit_seconds: tuple[float, float]
    segment_bytes: int
    slice_bytes: int
    turn_seconds: float
    truncation_pause: float
    log_bytes: int
    ballast_clients: int
    administrators: int
    listeners: int
    quota_clients: int
    grpc: bool
    rejoins: bool = False
    duration: float = 1.0
    sweep_seconds: float = 0.1
    settings: list[str] = field(default_factory=list)

    @property
    def fills_disks(self) -> bool:
        return "no space" in self.faults or "no room for a snapshot" in self.faults

    def speaks_grpc(self, client: str) -> bool:
        """Whether the named client uses gRPC. The others call the services directly."""
        return self.grpc and client[-1] not in "13579"

    def lines(self) -> list[str]:
        """Format the options for a report."""
        return [f"{name}: {value}" for name, value in vars(self).items()]


def draw(seed: int, random: Random) -> Options:
    options = _draw(seed, random)
    return _for_repairs(options, random) if seed >= REPAIR_SEEDS else options


def _for_repairs(options: Options, random: Random) -> Options:
    others = ("kill", "power cut", "blackout", "die in a write", "partition", "one way", "transfer")
    faults = dict.fromkeys(random.sample((*others, "pause", "unmount"), random.randint(0, 4)), 1)
    flags = {
        "heartbeat-interval": 200,
        "election-timeout": 1000,
        "snapshot-count": random.choice((5, 10_000)),
        "snapshot-catchup-entries": random.choice((0, 5)),
        "backend-batch-interval": random.choice(("1ms", "100ms", "1s")),
        "strict-reconfig-check": random.choice(("true", "false", "false")),
    }
    return replace(
        options,
        members=random.choice((3, 3, 3, 3, 3, 5)),
        clients=1,
        ballast_clients=0,
        watchers=0,
        lease_clients=0,
        lockers=0,
        administrators=0,
        listeners=0,
        quota_clients=0,
        grpc=False,
        keys=3,
        think=0.3,
        client_timeout=0.5,
        faults={**faults, "damage": 4},
        pause=0.5,
        duration=0.7,
        sweep_seconds=0.4,
        segment_bytes=4 << 10,
        rejoins=random.random() < 0.5,
        settings=[f"--{name}={value}" for name, value in flags.items()],
    )


def _draw(seed: int, random: Random) -> Options:
    # Derived from the seed rather than drawn, so that other seeds still produce the same runs.
    accounts = seed % 4 == 3
    is_tight = seed % 9 in (0, 4, 8)
    kinds = random.sample(FAULTS, random.randint(3, len(FAULTS)))
    faults = {kind: random.choice((1, 1, 2, 4)) for kind in kinds}
    if is_tight:
        faults |= dict.fromkeys(random.sample(_EXHAUSTING, 2), len(kinds))
    if random.random() < 0.05:
        faults = {}
    return Options(
        members=random.choice((1, 3, 3, 3, 3, 5, 5, 7)),
        clients=random.randint(2, 6),
        watchers=random.randint(0, 4),
        lease_clients=random.randint(0, 3),
        lockers=random.choice((0, 0, 2, 3)),
        keys=random.choice((3, 8, 20)),
        think=random.choice((0.01, 0.05, 0.2)),
        client_timeout=random.choice((0.5, 2.0, 8.0)),
        faults=faults,
        pause=random.choice((0.3, 0.7, 1.5)),
        links=_links(random),
        sync_seconds=random.choice(((0.0005, 0.002), (0.002, 0.02), (0.0, 0.1))),
        commit_seconds=random.choice(((0.001, 0.005), (0.01, 0.3))),
        segment_bytes=random.choice((4 << 10, 16 << 10, 64 << 10)),
        # This makes even small entries and reads span several loop iterations.
        slice_bytes=300 if seed % 3 == 1 else 1 << 18,
        # Work takes no simulated time, so the scheduler only defers clients if its budget is zero.
        turn_seconds=0.0 if seed % 4 == 2 else 0.01,
        truncation_pause=random.choice((0.1, 0.1, 2.0, 30.0)),
        log_bytes=random.choice((4 << 10, 16 << 10)) if is_tight else 256 << 20,
        ballast_clients=1 if is_tight else 0,
        administrators=1 if accounts else 0,
        listeners=2 if accounts else 0,
        quota_clients=1 if seed % 5 == 2 else 0,
        grpc=seed % 4 == 1,
        settings=_settings(random),
    )


def _links(random: Random) -> LinkFaults:
    """Draw the network faults. Some runs get a healthy network, which exposes different bugs."""
    if random.random() < 0.3:
        return LinkFaults(delay=random.choice((0.0002, 0.005)), jitter=0.001)
    return LinkFaults(
        delay=random.choice((0.0002, 0.001, 0.02)),
        jitter=random.choice((0.0, 0.002, 0.03)),
        loss=random.choice((0.0, 0.001, 0.02, 0.1)),
        duplicate=random.choice((0.0, 0.01, 0.1)),
        reorder=random.choice((0.0, 0.01, 0.2)),
        slow=random.choice((0.0, 0.001, 0.01)),
    )


def _settings(random: Random) -> list[str]:
    heartbeat = random.choice((20, 50, 100))
    election = heartbeat * random.choice((5, 10, 20))
    flags = {
        "heartbeat-interval": heartbeat,
        "election-timeout": min(election, 1000),
        "snapshot-count": random.choice((5, 5, 20, 50, 10_000)),
        "snapshot-catchup-entries": random.choice((0, 0, 5, 20, 5_000)),
        "compaction-batch-limit": random.choice((1, 5, 1000)),
        "compaction-sleep-interval": random.choice(("1ms", "50ms")),
        "backend-batch-interval": random.choice(("1ms", "100ms", "1s")),
        "initial-election-tick-advance": random.choice(("true", "false")),
        "watch-progress-notify-interval": random.choice(("100ms", "1s", "10m")),
        "auto-compaction-mode": "revision",
        "auto-compaction-retention": "0",
        "auth-token-ttl": 5,
        "bcrypt-cost": 4,
    }
    if random.random() < 0.6:
        flags["strict-reconfig-check"] = "false"
    if random.random() < 0.2:
        flags["quota-backend-bytes"] = random.choice((20_000, 60_000))
    if random.random() < 0.3:
        flags["corrupt-check-time"] = random.choice(("300ms", "2s"))
    if random.random() < 0.3:
        flags["compact-hash-check-enabled"] = "true"
        flags["compact-hash-check-time"] = random.choice(("200ms", "2s"))
    if random.random() < 0.2:
        flags["initial-corrupt-check"] = "true"
    if random.random() < 0.3:
        flags["auto-compaction-mode"] = "periodic"
        flags["auto-compaction-retention"] = random.choice(("1s", "4s"))
    return [f"--{name}={value}" for name, value in flags.items()]
