"""Simulated GCS clients: their workloads and recorded histories.

Role: shell. They use the production `GcsClient`, which retries a command with the same sequence number until it has a
result.

Each client runs one workload
- *table*: `put`, `put_new`, `delete` and `get` on a few shared keys, with unique values.
- *counter*: each increment puts a new key, so a duplicate effect would find it. Reads count the keys.
- *names*: named actors are created, looked up, and killed by their creator.
- *watch*: two whole tables are watched; a record must never go back to an older version.
- *reader*: see `readers.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ftray.base.wire.reactor import Reactor
from ftray.chaos.checkers.history import Recorder, Value
from ftray.gcs.client import GcsClient
from ftray.gcs.state import commands as c
from ftray.gcs.state.namespaces import Namespace
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import ActorRecord, Change, Code, KvRecord, Record, Result, Table, kv_key
from property_tests.searches.heads.checks import COUNT
from property_tests.searches.heads.machines import ReactorMachine

TABLE = Namespace("table")

if TYPE_CHECKING:
    from property_tests.searches.heads.world import World

KEYS = (b"a", b"b", b"c", b"d")
NAMES = ("one", "two")
JOB = b"job1"
NODE = b"n" * 16
DRIVER = b"d" * 16
NEVER_FITS = {"nowhere": 1.0}
"""A resource that no node has, so that the actors which request it stay pending."""


class Histories:
    """The observations of all clients."""

    def __init__(self) -> None:
        self.table = Recorder()
        self.names = Recorder()
        self.increments: list[list[float]] = []
        """When each increment was invoked and acknowledged (infinity: not yet, or never)."""
        self.counts: list[tuple[float, float, int]] = []
        """Reads: invoked, completed, count."""
        self.acknowledged: list[bytes] = []
        """Keys of increments."""
        self.read_keys: list[bytes] = []
        """Keys that were written for `readers.py`."""
        self.tellings_following = 0
        """Changes received from followers; likewise for reads."""
        self.reads_following = 0
        self.operations = 0
        self.problems: list[str] = []


class Client(ReactorMachine):
    """A machine with one client. Subclasses implement `step`."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world.sim, name, world.config)
        self.world = world
        self.histories = world.histories
        self.stopped = False
        self.busy = False
        self.gcs: GcsClient
        self._number = 0

    @property
    def who(self) -> str:
        return f"{self.name}.{self.life}"

    def boot(self, reactor: Reactor) -> None:
        self.busy = False
        heads = self.rng.sample(self.world.endpoints, len(self.world.endpoints))
        self.gcs = GcsClient(reactor, heads, self.rng.randbytes(16))
        self.began()

    def began(self) -> None:
        self._pause()

    def _pause(self) -> None:
        self.busy = False
        self.gcs.reactor.call_later(self.rng.expovariate(1 / self.world.options.pause_ms), self._resume)

    def _resume(self) -> None:
        if not self.stopped:
            self.busy = True
            self._number += 1
            self.histories.operations += 1
            self.step()

    def step(self) -> None:
        raise NotImplementedError

    def missed(self, state: GcsState) -> Sequence[object]:
        """The updates that its watches should have delivered by now, but have not."""
        return []

    def _refused(self, code: Code, text: str) -> None:
        """A read failed, which is always a violation here."""
        self.histories.problems.append(f"{self.who}: a read was answered {code.value}: {text}")

    def _failed(self, what: str, result: Result) -> None:
        """A command failed, which is a violation unless no head was available."""
        if result.code is not Code.UNAVAILABLE:
            self.histories.problems.append(f"{self.who}: {what} was answered {result.code.value}: {result.message}")


class _Recording(Client):
    """A client that records its history."""

    recorder: Recorder
    _ticket = 0

    def crash(self, power: bool = False, why: str = "killed") -> None:
        self._lose()
        super().crash(power, why)

    def _lose(self) -> None:
        """The open operation will get no answer."""
        if self._ticket:
            self.recorder.lose(self._ticket)
            self._ticket = 0

    def _invoke(self, action: str, *arguments: object) -> None:
        self._ticket = self.recorder.invoke(self.who, self.sim.now_ms, action, *arguments)

    def _end(self, result: Value) -> None:
        self.recorder.complete(self._ticket, self.sim.now_ms, result)
        self._ticket = 0
        self._pause()

    def _give_up(self, what: str, result: Result) -> None:
        """Records an operation that may or may not have taken effect."""
        self._failed(what, result)
        self._lose()
        self._pause()


class TableClient(_Recording):
    """Puts, deletes and gets a few shared keys."""

    def boot(self, reactor: Reactor) -> None:
        self.recorder = self.histories.table
        super().boot(reactor)

    def step(self) -> None:
        key = self.rng.choice(KEYS)
        name = key.decode()
        what = self.rng.choice(("put", "put", "put_new", "delete", "get", "get"))
        if what == "get":
            self._read(key, self._end)
            return
        command: c.AnyCommand
        if what == "delete":
            self._invoke("delete", name)
            command = c.KvDelete(TABLE, key)
        else:
            value = f"{self.who}-{self._number}"
            self._invoke(what, name, value)
            command = c.KvPut(TABLE, key, value.encode(), what == "put")
        self.gcs.command(command, lambda result: self._on_result(what, result))

    def _read(self, key: bytes, done: Callable[[Value], None]) -> None:
        def on_result(record: Record | None) -> None:
            done(record.value.decode() if isinstance(record, KvRecord) else None)

        self._invoke("get", key.decode())
        self.gcs.read(Table.KV, kv_key(TABLE, key), on_result, on_error=self._refused)

    def _on_result(self, what: str, result: Result) -> None:
        if result.ok:
            self._end({"put": result.value == 0, "put_new": True, "delete": result.value == 1}[what])
        elif result.code is Code.EXISTS and what == "put_new":
            self._end(False)
        else:
            self._give_up(what, result)

    def read_all(self, done: Callable[[], None], keys: Sequence[bytes] = KEYS) -> None:
        """Reads every key, at the end of a run."""

        def on_result(value: Value) -> None:
            self.recorder.complete(self._ticket, self.sim.now_ms, value)
            self._ticket = 0
            self.read_all(done, keys[:-1])

        if keys:
            self._read(keys[-1], on_result)
        else:
            done()


class CounterClient(Client):
    """Puts a new key per increment, and counts the keys."""

    def step(self) -> None:
        histories = self.histories
        sim = self.sim
        if self.rng.random() < 0.2:
            invoked_ms = sim.now_ms

            def counted(rows: dict[bytes, Record]) -> None:
                total = sum(isinstance(row, KvRecord) and row.namespace == "count" for row in rows.values())
                histories.counts.append((invoked_ms, sim.now_ms, total))
                self._pause()

            self.gcs.read_all(Table.KV, counted, on_error=self._refused)
            return
        increment = [sim.now_ms, float("inf")]
        histories.increments.append(increment)
        key = f"{self.who}-{self._number}".encode()

        def on_result(result: Result) -> None:
            if result.ok:
                increment[1] = sim.now_ms
                histories.acknowledged.append(key)
            elif result.code is Code.EXISTS:
                histories.problems.append(f"{self.who}: increment {key.decode()} took effect twice")
            else:
                self._failed(f"increment {key.decode()}", result)
            self._pause()

        self.gcs.command(c.KvPut(COUNT, key, b"1", False), on_result)


class NamesClient(_Recording):
    """Creates, looks up and kills named actors."""

    def boot(self, reactor: Reactor) -> None:
        self.recorder = self.histories.names
        self._mine: list[tuple[str, bytes]] = []
        super().boot(reactor)

    def step(self) -> None:
        if self._mine and self.rng.random() < 0.5:
            name, actor = self._mine.pop()
            self._invoke("kill", name, actor.hex())
            self.gcs.command(c.KillActor(actor, True, ""), self._killed)
            return
        name = self.rng.choice(NAMES)
        if self.rng.random() < 0.4:
            self._invoke("get", name)
            self.gcs.read_named("sim", name, self._looked_up)
            return
        actor = self.rng.randbytes(16)
        self._invoke("create", name, actor.hex())
        command = c.RegisterActor(
            actor, JOB, None, NODE, "Thing", name=name, namespace="sim", detached=True, resources=NEVER_FITS
        )
        self.gcs.command(command, lambda result: self._created(name, actor, result))

    def _looked_up(self, record: Record | None) -> None:
        self._end(record.actor_id.hex() if isinstance(record, ActorRecord) else None)

    def _created(self, name: str, actor: bytes, result: Result) -> None:
        if result.ok:
            self._mine.append((name, actor))
            self._end(True)
        elif result.code is Code.EXISTS:
            self._end(False)
        else:
            self._give_up("create", result)

    def _killed(self, result: Result) -> None:
        if result.ok:
            self._end(True)  # only its creator kills it, so it was alive
        else:
            self._give_up("kill", result)


class WatchClient(Client):
    """Watches two tables and checks that records never go back."""

    def began(self) -> None:
        self.view: dict[tuple[Table, bytes], Record] = {}
        self.revisions: dict[tuple[Table, bytes], int] = {}
        self.gcs.watch([Table.KV, Table.ACTORS], None, self._on_change)

    def _on_change(self, change: Change) -> None:
        item = (change.table, change.key)
        self.sim.count(b"watch %d" % change.revision)
        if not self.gcs.connected:
            self.histories.tellings_following += 1
        before = self.revisions.get(item, -1)
        if change.revision < before and self.view.get(item) != change.record:
            self.histories.problems.append(
                f"{self.who}: the watch reported {change.table.value} {change.key!r} at revision {change.revision}, "
                f"after reporting it at {before}"
            )
        self.revisions[item] = max(before, change.revision)
        if change.record is None:
            self.view.pop(item, None)
        else:
            self.view[item] = change.record

    def step(self) -> None:
        """Does nothing: this client only watches."""

    def missed(self, state: GcsState) -> Sequence[object]:
        rows = {
            (table, key): record
            for table in (Table.KV, Table.ACTORS)
            for key, record in state.store.rows(table).items()
        }
        return sorted(item for item in rows.keys() | self.view.keys() if rows.get(item) != self.view.get(item))
