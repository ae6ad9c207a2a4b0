"""Watches against the reference model's list of events.

Each watcher gets exactly the matching events from its start revision, in order and grouped by
transaction, unless a compaction overtakes and cancels it. Progress never goes backwards. Meanwhile
queues are tiny, clients are slow, responses are fragmented, and the store is replaced by newer and
older ones.
"""

from __future__ import annotations

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from esker.mvcc.compaction import Compaction
from esker.mvcc.kv import WatchMessage, WatchOptions
from esker.mvcc.steps import finish
from esker.mvcc.store import Store
from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import Limits
from esker.protocol.kv import Event, EventType
from esker.protocol.messages import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from tests.examples import examples
from tests.memory_backend import MemoryBackend
from tests.model import Model, in_range

KEYS = st.sampled_from([b"a", b"a\x00", b"ab", b"b", b"c", b"\xff"])
RANGES = st.one_of(
    st.tuples(KEYS, st.just(b"")),
    st.sampled_from(
        [
            (b"a", b"b"),
            (b"a\x00", b"c"),
            (b"ab", b"ac"),
            (b"", b"\x00"),
            (b"b", b"\x00"),
            (b"\xff", b"\x00"),
            (b"", b"b"),
        ]
    ),
)
PUT = st.tuples(st.just("put"), KEYS, st.binary(max_size=40))
DELETE = st.tuples(st.just("delete"), RANGES, st.none())
OPS = st.lists(st.one_of(PUT, PUT, DELETE), min_size=1, max_size=4)
TINY = st.builds(
    Limits,
    queue_bytes=st.sampled_from([1, 500, 4 << 20, 4 << 20]),
    queue_responses=st.sampled_from([1, 4, 8, 16]),
    batch_watchers=st.integers(1, 3),
    slice_watchers=st.integers(1, 4),
    slice_rows=st.integers(1, 4),
    slice_bytes=st.sampled_from([1, 200, 1 << 20]),
    slice_matches=st.integers(1, 5),
    fragment_bytes=st.sampled_from([1, 200, 2 << 20]),
)
SELDOM = st.sampled_from([False, False, False, True])
WATCH = st.tuples(
    RANGES,
    st.one_of(st.just(0), st.integers(-8, 4)),
    st.sampled_from([0, 0, 0, 1, 7]),
    st.tuples(SELDOM, SELDOM, st.booleans(), st.booleans(), st.booleans()),
)
"""Range, start, id, flags."""
WATCHES = st.lists(WATCH, min_size=1, max_size=4)
THEN = st.sampled_from(["", "", "take", "catch up"])
REVOKED = "revoked"


class Log:
    """The transactions and compactions that the stores replay, and the events they must produce."""

    def __init__(self) -> None:
        self.entries: list[list[tuple] | int] = []
        self.model = Model()

    def append(self, ops: list[tuple]) -> None:
        """Append a transaction, leaving out any op that would change a key a second time."""
        put: set[bytes] = set()
        deleted: set[bytes] = set()
        kept, branch = [], []
        for kind, what, value in ops:
            if kind == "put":
                if what in put | deleted:
                    continue
                put.add(what)
                branch.append(RequestOp(request_put=PutRequest(what, value)))
            else:
                start, end = what[0] or b"\x00", what[1]
                if any(in_range(key, start, end) for key in put):
                    continue
                deleted |= {kv.key for kv in self.model.select(start, end, self.model.revision)}
                branch.append(RequestOp(request_delete_range=DeleteRangeRequest(start, end)))
            kept.append((kind, what, value))
        self.entries.append(kept)
        self.model.execute(TxnRequest(success=branch))

    def expected(self, options: WatchOptions, start: int, end: int) -> list[Event]:
        """The events that a watcher must get for start <= revision < end."""
        return [
            event
            for event in self.model.events
            if start <= event.kv.mod_revision < end
            and in_range(event.kv.key, options.key or b"\x00", options.range_end)
            and not (options.no_put if event.type == EventType.PUT else options.no_delete)
        ]


class Reader:
    """A client's watcher. It has all events below `next_rev`, plus `fragments` of the next ones."""

    def __init__(self, options: WatchOptions, start: int) -> None:
        self.options = options
        self.next_rev = start
        self.created = False
        self.fragments: list[Event] = []


class Client:
    """A stream and its watchers, oldest first if an ID was reused."""

    def __init__(self, machine: WatchMachine) -> None:
        self.machine = machine
        self.ready = False
        self.stream = WatchStream(machine.watches, self.on_ready)
        self.readers: dict[int, list[Reader]] = {}
        self.rejections: list[str] = []
        self.progress_requests = 0
        self.progress_received = False
        self.within: Reader | None = None
        """The watcher in the middle of a fragmented response, which nothing may interrupt."""

    def on_ready(self) -> None:
        assert not self.ready
        self.ready = True

    def take(self) -> None:
        self.ready = False
        for response in self.stream.take():
            self.get(response)
        self.ready = self.stream.pending

    def take_all(self) -> None:
        self.take()
        while self.ready:
            self.take()

    def get(self, response: WatchMessage) -> None:
        if self.within is not None and not response.canceled:
            assert self.within is self.readers[response.watch_id][0]
            assert response.notice is not None
        if response.watch_id == -1 and response.created:
            assert response.canceled and response.cancel_reason == self.rejections.pop(0)
        elif response.watch_id == -1:
            assert self.progress_requests, "progress that no client requested"
            self.progress_requests -= 1
            self.progress_received = True
            for readers in self.readers.values():
                for reader in readers:
                    if reader.created:
                        self.get_progress(reader, response.revision)
        else:
            self.get_one(self.readers[response.watch_id], response)

    def get_one(self, readers: list[Reader], response: WatchMessage) -> None:
        reader = readers[0]
        assert reader.created != response.created
        if response.created:
            reader.created = True
        elif response.canceled:
            readers.pop(0)
            self.within = None
            self.check_reason(reader, response)
        elif response.notice is None:
            assert reader.options.progress_notify
            self.get_progress(reader, response.revision)
        else:
            self.get_events(reader, response)

    def check_reason(self, reader: Reader, response: WatchMessage) -> None:
        if response.compact_revision:
            assert response.compact_revision > reader.next_rev
            assert response.revision == 0
        else:
            assert response.cancel_reason in ("", REVOKED)

    def get_progress(self, reader: Reader, revision: int) -> None:
        assert revision >= max(reader.options.start_rev, reader.next_rev - 1)
        self.nothing_missing(reader, revision)
        reader.next_rev = revision + 1

    def get_events(self, reader: Reader, response: WatchMessage) -> None:
        assert response.notice is not None and response.notice.events
        self.check_size(reader, response)
        reader.fragments += [event.decoded() for event in response.notice.events]
        self.within = reader if response.fragment else None
        if response.fragment:
            assert reader.options.fragment
            return
        given, reader.fragments = reader.fragments, []
        last = given[-1].kv.mod_revision
        assert reader.next_rev <= given[0].kv.mod_revision
        assert last <= response.revision
        expected = self.machine.log.expected(reader.options, reader.next_rev, last + 1)
        assert len(given) == len(expected)
        for event, true in zip(given, expected, strict=True):
            assert event[:2] == true[:2]
            if not reader.options.prev_kv:
                assert event.prev_kv is None
            elif event.prev_kv != true.prev_kv:
                # Some store from which this watcher read the event was compacted.
                assert event.prev_kv is None
                assert event.kv.mod_revision <= self.machine.compacted_most
        reader.next_rev = last + 1

    def check_size(self, reader: Reader, response: WatchMessage) -> None:
        """Check the size of a message. A message with a single event may exceed the limit."""
        assert response.notice is not None
        limits, options = self.machine.watches.limits, reader.options
        size = sum(event.size for event in response.notice.events)
        assert size == response.notice.size
        if len(response.notice.events) > 1 and options.fragment:
            assert size <= limits.fragment_bytes

    def nothing_missing(self, reader: Reader, revision: int) -> None:
        assert self.machine.log.expected(reader.options, reader.next_rev, revision + 1) == []

    def pick(self, number: int) -> int | None:
        alive = [watch_id for watch_id, readers in self.readers.items() if readers]
        return alive[number % len(alive)] if alive else None


class WatchMachine(RuleBasedStateMachine):
    """`position` is the number of transactions that the store has applied."""

    def __init__(self) -> None:
        super().__init__()
        self.log = Log()
        self.position = 0
        self.compacted_most = -1
        self.jobs: list[Compaction] = []
        self.store = Store(MemoryBackend())
        self.due = False
        self.watches = WatchableStore(self.store, on_behind=self.on_behind)
        self.clients: list[Client] = []

    @initialize(
        limits=TINY,
        past=st.lists(OPS, min_size=3, max_size=10),
        watches=st.lists(WATCHES, min_size=1, max_size=3),
    )
    def begin(self, limits: Limits, past: list, watches: list[list[tuple]]) -> None:
        """Start with some history and some watching clients."""
        self.watches = WatchableStore(self.store, limits, on_behind=self.on_behind)
        for ops in past:
            self.write(ops)
        for who, wanted in enumerate(watches):
            self.clients.append(Client(self))
            self.watch(who, wanted)

    def on_behind(self) -> None:
        assert self.watches.behind and not self.due
        self.due = True

    def apply(self, store: Store, jobs: list[Compaction], entry: list[tuple] | int) -> None:
        if isinstance(entry, int):
            jobs.append(store.compact(entry))
            self.compacted_most = max(self.compacted_most, entry)
            return
        txn = store.write()
        for kind, what, value in entry:
            if kind == "put":
                txn.put(what, value)
            else:
                finish(txn.delete_steps(what[0] or b"\x00", what[1]))
        txn.end()

    def advance(self) -> None:
        self.apply(self.store, self.jobs, self.log.entries[self.position])
        self.position += 1

    @rule(more=st.lists(st.tuples(OPS, THEN, st.integers(0, 2)), min_size=1, max_size=6))
    def writes(self, more: list[tuple[list[tuple], str, int]]) -> None:
        for ops, then, who in more:
            self.write(ops)
            if then == "take":
                self.clients[who % len(self.clients)].take()
            elif then == "catch up":
                self.catch_up()

    def write(self, ops: list[tuple]) -> None:
        """Write a transaction. A lagging store first replays the ones it is missing."""
        if self.position == len(self.log.entries):
            self.log.append(ops)
        self.advance()

    @rule(back=st.integers(0, 5))
    def compact(self, back: int) -> None:
        revision = self.store.current_rev - back
        if self.position == len(self.log.entries) and revision > self.store.compact_rev:
            self.log.entries.append(revision)
            self.advance()

    @precondition(lambda self: self.jobs)
    @rule(limit=st.integers(1, 3))
    def step_compaction(self, limit: int) -> None:
        if self.jobs[0].step(limit):
            del self.jobs[0]

    @rule(who=st.integers(0, 2), watches=WATCHES)
    def watch(self, who: int, watches: list[tuple]) -> None:
        client = self.clients[who % len(self.clients)]
        for one in watches:
            self.begin_watch(client, *one)

    def begin_watch(
        self, client: Client, span: tuple, start: int, watch_id: int, flags: tuple
    ) -> None:
        """`start` is relative to the current revision, or 0 for none."""
        future = self.store.current_rev + 1
        absolute = start and self.store.current_rev + start
        options = WatchOptions(*span, absolute, watch_id, *flags)
        if watch_id in client.readers:
            client.take_all()
        given = client.stream.watch(options)
        if absolute < 0:
            reason = "etcdserver: mvcc: required revision has been compacted"
        elif watch_id and client.readers.get(watch_id):
            reason = "mvcc: duplicate watch ID provided on the WatchStream"
        else:
            assert given >= 0 and watch_id in (0, given)
            client.readers.setdefault(given, []).append(Reader(options, absolute or future))
            return
        assert given == -1
        client.rejections.append(reason)

    @rule(who=st.integers(0, 2), which=st.integers(0, 3))
    def cancel(self, who: int, which: int) -> None:
        client = self.clients[who % len(self.clients)]
        watch_id = client.pick(which)
        if watch_id is None:
            assert not client.stream.cancel(5)
            return
        begun = len(client.stream)
        canceled = client.stream.cancel(watch_id)
        assert len(client.stream) == begun - canceled
        assert not client.stream.cancel(watch_id)

    @rule(who=st.integers(0, 2), everybody=st.booleans())
    def take(self, who: int, everybody: bool) -> None:
        for client in self.clients if everybody else [self.clients[who % len(self.clients)]]:
            client.take()

    @rule(who=st.integers(0, 2), which=st.integers(0, 3))
    def revoke(self, who: int, which: int) -> None:
        """End a watch by revoking its permission. Its queued events are not sent."""
        client = self.clients[who % len(self.clients)]
        watch_id = client.pick(which)
        if watch_id is not None and len(client.readers[watch_id]) == 1:
            client.ready = False
            client.stream.revoke({watch_id: REVOKED})
            client.ready = client.stream.pending

    @rule(who=st.integers(0, 2), of_each=st.booleans())
    def progress(self, who: int, of_each: bool) -> None:
        client = self.clients[who % len(self.clients)]
        if of_each:
            client.stream.notify_progress()
            return
        client.progress_requests += 1
        client.stream.request_progress()

    @rule(who=st.integers(0, 2))
    def close(self, who: int) -> None:
        """Close a stream, and open another one in its place."""
        who %= len(self.clients)
        stream = self.clients[who].stream
        while not stream.close():
            self.watches.check_invariants()
        assert stream.close()
        assert stream.take() == []
        self.clients[who] = Client(self)

    @rule()
    def catch_up(self) -> None:
        more = self.watches.catch_up()
        assert more == self.watches.behind
        self.due = more

    @rule(position=st.integers(-4, 0), ops=st.lists(OPS, max_size=3))
    def replace(self, position: int, ops: list[list[tuple]]) -> None:
        """Swap in a store from an earlier, equal or later point in the same history."""
        for more in ops:
            self.log.append(more)
        self.position = max(0, len(self.log.entries) + position)
        backend = MemoryBackend()
        jobs: list[Compaction] = []
        store = Store(backend)
        for entry in self.log.entries[: self.position]:
            self.apply(store, jobs, entry)
        self.store = Store(backend)
        for _ in self.store.restore():
            pass
        pending = self.store.pending_compaction()
        self.jobs = [pending] if pending else []
        self.watches.attach(self.store)

    @invariant()
    def agrees(self) -> None:
        self.watches.check_invariants()
        assert self.due or not self.watches.behind, "catch_up is due, and on_behind was not called"
        status = self.watches.status()
        assert status.streams == len(self.clients)
        assert status.watchers == sum(len(client.stream) for client in self.clients)

    def teardown(self) -> None:
        """Drain all streams. No watcher may have missed an event, or remain afterwards."""
        while self.position < len(self.log.entries):
            self.advance()
        for client in self.clients:
            client.progress_requests += 1
            client.progress_received = False
            client.stream.request_progress()
        busy = True
        while busy:
            self.catch_up()
            busy = self.due
            for client in self.clients:
                busy = busy or client.ready
                client.take_all()
        current = self.store.current_rev
        for client in self.clients:
            readers = [reader for each in client.readers.values() for reader in each]
            ahead = any(reader.options.start_rev > current for reader in readers)
            assert (client.progress_received or ahead) and not client.rejections
            assert len(readers) == len(client.stream)
            for reader in readers:
                client.nothing_missing(reader, current)
            while not client.stream.close():
                pass
        self.watches.check_invariants()
        status = self.watches.status()
        assert status[:3] == (0, 0, 0) and status.pending_events == 0


def test_a_batch_that_spans_a_compaction_keeps_its_later_previous_values() -> None:
    machine, with_prev_kv = WatchMachine(), (False, False, True, False, False)
    machine.begin(Limits(), [[("put", b"a", b"")]] * 3, [[]])
    machine.compact(back=1)
    machine.watch(0, [((b"a", b""), -1, 0, with_prev_kv)])
    machine.teardown()


WatchMachine.TestCase.settings = settings(
    max_examples=examples(80), stateful_step_count=40, deadline=None
)
TestWatch = WatchMachine.TestCase
