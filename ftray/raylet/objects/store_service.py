"""Serves this node's clients' object store requests, using the pure `SpillingStore`.

Role: shell, under the reactor's lock. Object data never passes through here: clients write and read the arena, and the
tasks of `spill_files` spill and restore it.

Rules:
- A pin request is answered once, when each object is readable or known to be absent. An unsealed object is waited for,
  and is absent if its writer dies or aborts.
- A creation waits for free space as `store/spilling.py` decides. The text of a refusal is built here.
- Clients with loans store objects unseen (`store/ledger.py`). So each operation that depends on which objects exist
  begins with `_read_ledgers`.
- A dead process's pins are released, and its objects freed. Memory that some process has locked is not reused
  (`locked_memory.py`).
- A client's mistakes (an extra release, another client's object) are logged and ignored.

Rejected: refusing at once when the store is full (a reader may release a moment later); waiting for ever (a program
that holds the whole store would hang silently).
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple

import trio
from msgspec.structs import astuple

from ftray.base import system
from ftray.base.config import Config
from ftray.base.dicts import put_bounded
from ftray.base.ids import object_id_of, short
from ftray.base.wire import messages as m
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.store_messages import DISK_FULL, EXISTS, IN_FILE, REFUSED, LoanTerms
from ftray.raylet.base.clients import Client
from ftray.raylet.base.services import Services
from ftray.raylet.objects.locked_memory import LockedMemory
from ftray.raylet.objects.spill_files import Done, SpillFiles
from ftray.store import spilling
from ftray.store.arena import Arena
from ftray.store.ledger import LEDGER_BYTES, RECORDS_MAX, Ledger
from ftray.store.records import Created, CreatedFile, Exists, FileLocation, Job, Loan, Lost, MemoryLocation, StoreError
from ftray.store.spilling import SpillingStore

log = logging.getLogger("ftray.raylet")

DEAD_OWNERS_MAX = 10_000
MEASURE_DISK_MS = 250.0
TICK_MS = 20
"""The poll period for requests that wait for space."""
_NOWHERE = (-1, 0)
_READ_FILE = -2


class PullFailure(NamedTuple):
    """Why an object could not be fetched. For `code` see `wire.store_messages.NO_COPY`."""

    code: int
    why: str


class StoreService:
    """The node's object store service. `spill_directory` is created on first use.

    `on_full(reason)` is called when an object fits neither in memory nor on the disk, `on_remote_owner(owner, node_id)`
    when an object of another node's process is stored, and `on_sealed` for each object stored in a loan.
    """

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        arena: Arena,
        node_id: bytes,
        spill_directory: str,
        on_full: Callable[[str], None],
        on_remote_owner: Callable[[bytes, bytes], None],
        on_sealed: Callable[[Client, bytes], None],
    ) -> None:
        self._on_full = on_full
        self._on_remote_owner = on_remote_owner
        self._on_sealed = on_sealed
        self._reactor = reactor
        self._services = services
        self._node_id = node_id
        self._config = reactor.config
        self._store = SpillingStore(arena.size_bytes, limits_of(reactor.config, arena.size_bytes))
        self.table = self._store.table
        """For audits, and for changes that wake no request."""
        self.arena = arena
        self._locked = LockedMemory(reactor, arena, self.table, self._run_effects)
        self._files = SpillFiles(services, spill_directory, arena, self._on_disk_done)
        self._spill_directory = spill_directory
        self._measure_disk_ms = 0.0
        self._ticker: trio.CancelScope | None = None
        self._touched_bytes = 0
        """The high-water mark of allocations in the arena."""
        self._clients: dict[bytes, Client] = {}
        """Clients that have made a request, by worker id."""
        self._dead_owners: OrderedDict[bytes, None] = OrderedDict()
        self._remote_owners: dict[bytes, bytes] = {}
        """The nodes of successors (b'': this one), and of owners on other nodes that have had objects here."""
        self._loans: dict[int, tuple[Ledger, Loan, Client]] = {}
        self._loans_total = 0
        self.on_stuck: Callable[[float], None] = lambda since_ms: None
        """Called repeatedly while a new object fits neither in memory nor on the disk."""
        self.on_spilled: Callable[[bytes, int], None] = lambda object_id, size_bytes: None
        self._adopted: deque[tuple[Client, bytes, bytes]] = deque()
        """Creator, id and owner of objects from ledgers, until the callbacks have run."""

    # --- writing ------------------------------------------------------------------------------------------------------

    def create(self, client: Client, message: m.CreateObject, primary: bool = True) -> None:
        """Allocates a new object, and replies once there is space. Not `primary`: an evictable copy."""
        self._read_ledgers()
        if self._config.spill_free_percent:
            self._leave_disk_free()
        self._clients[client.worker_id] = client
        if message.owner_node and message.owner_node != self._node_id:
            self._remote_owners.setdefault(message.owner, message.owner_node)  # an old reference names the former node
            self._on_remote_owner(message.owner, self._remote_owners[message.owner])
        self._store.create(
            (client, message.request, message.size, message.more),
            message.object_id,
            message.size,
            client.worker_id,
            message.owner,
            self._reactor.now_ms(),
            primary,
            message.waited_ms,
        )
        self._run_effects()

    def seal(self, client: Client, message: m.SealObject) -> None:
        """Marks an object complete, so that waiting readers can pin it."""
        try:
            self._store.seal(message.object_id, client.worker_id, message.checksum)
        except StoreError as error:
            _log_misuse(client, error)
        self._run_effects()

    def abort(self, client: Client, message: m.AbortObject) -> None:
        try:
            self._store.abort(message.object_id, client.worker_id)
        except StoreError as error:
            _log_misuse(client, error)
        if message.error:
            log.warning("%d cannot write an object to %s: %s", client.pid, self._spill_directory, message.error)
            self._store.file_failed(message.disk_full, message.error, self._reactor.now_ms())
        self._run_effects()

    def free(self, owner: bytes, object_ids: Iterable[bytes], only_primary: bool = False) -> None:
        """Frees objects for their owner; with `only_primary`, no cached copies."""
        self._read_ledgers()
        for object_id in object_ids:
            try:
                self._store.free(object_id, owner, only_primary)
            except StoreError as error:
                log.warning("client %s: %s", short(owner), error)
        self._run_effects()

    def with_other_values(self, value_ids: Iterable[bytes]) -> list[bytes]:
        """Adds the ids of the other values that this store may have of the same objects."""
        later = self.table.later_values
        return list(dict.fromkeys(each for x in value_ids for each in (x, *later.all_of(object_id_of(x)))))

    def drop_copies(self, object_ids: Iterable[bytes]) -> None:
        """Frees those objects that are non-primary copies here."""
        self._read_ledgers()
        for object_id in object_ids:
            owner = self.table.owner_of_copy(object_id)
            if owner is not None:
                self._store.free(object_id, owner)
        self._run_effects()

    # --- loans --------------------------------------------------------------------------------------------------------

    def _lend(self, client: Client, size: int, count: int) -> LoanTerms | None:
        loan = self._store.lend(client.worker_id, size, min(count, RECORDS_MAX))
        if loan is None:
            return None
        self._loans_total += 1
        ledger = Ledger(self.arena.write_view(loan.offset, LEDGER_BYTES), self._loans_total)
        ledger.open()
        self._loans[self._loans_total] = ledger, loan, client
        fresh_from, self._touched_bytes = self._touched_bytes, max(self._touched_bytes, loan.end)
        return LoanTerms(self._loans_total, loan.offset, loan.end - loan.offset, fresh_from)

    def _read_ledgers(self) -> bool:
        """Enters the objects that clients have stored in loans; True if there were any. Calls nothing outside of the
        store, so `_run_effects` must follow."""
        found = False
        for ledger, loan, client in self._loans.values():
            while (record := ledger.take()) is not None:
                size, object_id, owner, owner_node = record
                try:
                    self._store.adopt(loan, object_id, size, owner)
                except StoreError as error:
                    _log_misuse(client, error)
                    continue
                is_remote = owner_node and owner_node != self._node_id
                if is_remote:
                    self._remote_owners.setdefault(owner, owner_node)
                self._adopted.append((client, object_id, owner if is_remote else b""))
                found = True
        return found

    def _catch_up(self) -> None:
        """`_read_ledgers` for queries, whose callers expect no callbacks."""
        if self._read_ledgers():
            self._reactor.call_later(0, self._run_effects)

    def _close_ledger(self, number: int) -> Loan:
        ledger, loan, _ = self._loans.pop(number)
        ledger.close()
        return loan

    # --- reading ------------------------------------------------------------------------------------------------------

    def pin(self, client: Client, message: m.PinObjects, lost: dict[bytes, PullFailure] | None = None) -> None:
        """Pins objects for a client. `lost` has the reasons for failed pulls."""
        self._read_ledgers()
        self._clients[client.worker_id] = client
        ahead = self._store.pin_ahead(message.ahead, client.worker_id) if message.ahead else {}
        token = (client, message.request, message.object_ids, lost, tuple(ahead.items()))
        self._store.pin(token, message.object_ids, client.worker_id, message.in_place)
        self._run_effects()

    def hold_copy(self, client: Client, object_id: bytes) -> bool:
        """Pins a copy where it is, in memory or on disk, so that it is not evicted. False if it is absent, or is the
        primary, which is never evicted."""
        table = self.table
        if object_id not in table or table.owner_of_copy(object_id) is None:
            return False
        self._clients[client.worker_id] = client
        if not isinstance(table.pin(object_id, client.worker_id), MemoryLocation):
            return table.pin_file(object_id, client.worker_id) is not None
        return True

    def release(self, client: Client, message: m.ReleaseObjects) -> None:
        """Releases a client's pins, and perhaps its loan."""
        self._read_ledgers()
        if message.loan in self._loans and self._loans[message.loan][2] is client:
            self.table.end_loan(self._close_ledger(message.loan))
        self._locked.before_release(client.worker_id, message.object_ids)
        for object_id in message.object_ids:
            try:
                self._store.release(object_id, client.worker_id)
            except StoreError as error:
                _log_misuse(client, error)
        if message.pressure:
            self._store.client_answered(client.worker_id, message.pressure)
        self._run_effects()

    # --- deaths -------------------------------------------------------------------------------------------------------

    def on_client_gone(self, client: Client, has_successor: bool = False) -> None:
        """Drops a dead process's pins and unsealed objects, and its own objects unless it has a successor."""
        self._read_ledgers()
        self._before_drop(client)
        self._clients.pop(client.worker_id, None)
        if not has_successor:
            self._remote_owners.pop(client.worker_id, None)
            self.note_dead(client.worker_id)
        self._store.drop_client(client.worker_id, has_successor)
        self._run_effects()

    def _before_drop(self, client: Client) -> None:
        for number in [number for number, (_, loan, _) in self._loans.items() if loan.client == client.worker_id]:
            self._close_ledger(number)
        self._locked.before_drop(client.worker_id, client.pid)

    def note_dead(self, owner: bytes) -> None:
        """An owner has died without a successor. Actors may still finish its calls, and store their results."""
        put_bounded(self._dead_owners, owner, None, DEAD_OWNERS_MAX)

    def drop_if_ownerless(self, object_id: bytes) -> None:
        """Frees a cached copy that has arrived after its owner's death, from a node that did not know of that yet."""
        if self.table.owner_of_copy(object_id) in self._dead_owners:
            self.drop_copies((object_id,))

    def dead_owner_of(self, object_id: bytes, dead_nodes: Container[bytes]) -> bytes | None:
        """The owner of a primary copy, if it or its node has died."""
        owner = self.table.owner_of_primary(object_id)
        is_dead = owner is not None and (owner in self._dead_owners or self.home_of(owner) in dead_nodes)
        return owner if is_dead else None

    def owner_gone(self, owner: bytes) -> None:
        """Frees the objects of a dead remote owner."""
        self._read_ledgers()
        self._remote_owners.pop(owner, None)
        if owner in self._clients:
            self._before_drop(self._clients[owner])
        self._store.drop_client(owner)
        self._run_effects()

    def owner_at(self, owner: bytes, node_id: bytes) -> None:
        """Records the node of an owner's successor; b'' for this one."""
        self._remote_owners[owner] = node_id
        self._dead_owners.pop(owner, None)

    def home_of(self, owner: bytes) -> bytes:
        """The node of a remote owner of objects here, or b''."""
        return self._remote_owners.get(owner, b"")

    def owner_nodes(self) -> set[bytes]:
        """The other nodes that have owners of objects here."""
        self._catch_up()
        return set(self._remote_owners.values()) - {b""}

    def current_owner_nodes(self) -> list[bytes]:
        """Works like `owner_nodes`, without owners whose objects have all gone."""
        self._catch_up()
        return [at for owner in self.table.owners() if (at := self._remote_owners.get(owner))]

    def owners_on(self, node_id: bytes) -> list[bytes]:
        """The owners on that node that have objects here."""
        self._catch_up()
        return [owner for owner, at in self._remote_owners.items() if at == node_id]

    # --- the disk -----------------------------------------------------------------------------------------------------

    def path_of(self, number: int) -> str:
        return self._files.path(number)

    def end_trim(self, object_id: bytes, number: int, size: int, checksum: int) -> None:
        self._store.end_trim(object_id, number, size, checksum)
        self._run_effects()

    def _on_disk_done(self, results: list[Done]) -> None:
        store = self._store
        for done in results:
            job = done.job
            if not job.file:
                if done.error:
                    log.warning("cannot spill %d bytes to %s: %s", job.size, self._spill_directory, done.error)
                    store.write_failed(job.number, done.disk_full, done.error, self._reactor.now_ms())
                else:
                    object_id = store.written(job.number, done.checksum)
                    self.on_spilled(object_id, job.size)
            elif done.error:
                log.error("cannot restore an object of %d bytes: %s", job.size, done.error)
                text = f"its spilled copy was damaged: {done.error}" if done.damaged else ""
                store.read_failed(job.number, text)
            else:
                store.read(job.number)
        self._run_effects()

    # --- effects ------------------------------------------------------------------------------------------------------

    def _run_effects(self) -> None:
        store = self._store
        while self._adopted:
            client, object_id, owner = self._adopted.popleft()
            if owner in self._remote_owners:
                self._on_remote_owner(owner, self._remote_owners[owner])
            self._on_sealed(client, object_id)
        if self._reactor.config is not self._config:  # this node has joined a cluster
            self._config = self._reactor.config
            store.limits = limits_of(self._config, store.table.capacity_bytes)
        if self._config.spill_free_percent:
            self._leave_disk_free()
        store.settle(self._reactor.now_ms())
        for effect in store.take_effects():
            if isinstance(effect, spilling.CreateAnswer):
                self._answer_creation(*astuple(effect))
            elif isinstance(effect, spilling.PinAnswer):
                self._answer_pins(effect)
            elif isinstance(effect, Job):
                self._files.submit(effect)
            elif isinstance(effect, spilling.Unlink):
                self._files.unlink(effect.numbers)
            else:
                self._ask(effect)
        if store.waiting and self._ticker is None:
            self._ticker = self._services.every(TICK_MS, self._tick)

    def _leave_disk_free(self) -> None:
        """Limits the spill files to what the disk allows now. Other programs write to it too."""
        if (now_ms := self._reactor.now_ms()) < self._measure_disk_ms:
            return
        self._measure_disk_ms = now_ms + MEASURE_DISK_MS
        limits = limits_of(self._config, self.table.capacity_bytes)
        path = self._spill_directory
        while not system.exists(path) and path != (parent := os.path.dirname(path)):
            path = parent
        with contextlib.suppress(OSError):  # A write reports it.
            room = system.free_disk_bytes(path) - system.disk_bytes(path) * self._config.spill_free_percent / 100
            most = max(1, int(self.table.file_bytes + room))
            if not 0 < limits.file_bytes_max <= most:
                limits = limits._replace(file_bytes_max=most, setting="what spill_free_percent leaves of the disk")
        self._store.limits = limits

    def _tick(self) -> None:
        self._locked.release_unlocked()
        self._run_effects()
        if (since_ms := self._store.stuck_since_ms) is not None:
            self.on_stuck(since_ms)
        if self._ticker is not None and not self._store.waiting:
            self._ticker.cancel()
            self._ticker = None

    def _answer_creation(self, token: Any, outcome: spilling.Outcome) -> None:
        client, request, size, more = token
        if isinstance(outcome, Created):
            # The allocator takes the lowest offset that fits, so memory above the high-water mark is untouched.
            fresh = outcome.offset >= self._touched_bytes
            if fresh:
                self._touched_bytes = outcome.offset + size
            answer = m.ObjectCreated(request, outcome.offset, fresh=fresh, used_share=self.used_share)
            if more and not client.gone:
                answer.loan = self._lend(client, size, more)
        elif isinstance(outcome, CreatedFile):
            answer = m.ObjectCreated(request, IN_FILE, path=self._files.path(outcome.number))
        elif isinstance(outcome, Exists):
            answer = m.ObjectCreated(request, EXISTS)
        else:
            code = DISK_FULL if outcome.why is spilling.Refusal.DISK_FULL else REFUSED
            answer = m.ObjectCreated(request, code, self._explain(outcome))
            if outcome.full is not None:
                self._on_full(f"its object store is full and cannot spill to disk: {outcome.text}")
        client.link.send(answer)

    def _explain(self, refused: spilling.Refused) -> str:
        full = refused.full
        if full is None:
            return refused.text
        needs = f"the object store of node {short(self._node_id)} is full: the object needs {full.needed:,} bytes"
        if full.needed > full.capacity:
            needs += f", the whole store has {full.capacity:,} in memory"
        else:
            needs += f"; of {full.capacity:,} in memory {full.free:,} are free, the largest block {full.biggest:,}"
        if refused.why is spilling.Refusal.DISK_FULL:
            return (
                f"{needs}, and the disk is full too ({self._spill_directory}): {refused.text}. Nothing that is "
                f"stored is lost. Free space there, or drop references to large objects"
            )
        return (
            f"{needs}, and writing to {self._spill_directory} failed: {refused.text}. Drop values that were read from "
            f"large objects, set FTRAY_SPILL_DIRECTORY, or start the node with a larger object_store_memory"
        )

    def _answer_pins(self, answer: spilling.PinAnswer) -> None:
        token: Any = answer.token
        client, request, object_ids, reasons, ahead = token
        places: list[tuple[int, int]] = []
        files: dict[int, tuple[str, int]] = {}
        lost: dict[int, str] = {}
        codes: dict[int, int] = {}
        for position, found in enumerate(answer.results):
            if isinstance(found, MemoryLocation):
                places.append((found.offset, found.size))
            elif isinstance(found, FileLocation):
                places.append((_READ_FILE, found.size))
                files[position] = self._files.path(found.number), found.checksum
            else:
                places.append(_NOWHERE)
                if isinstance(found, Lost):
                    lost[position] = found.why
                elif reasons and object_ids[position] in reasons:
                    codes[position], lost[position] = reasons[object_ids[position]]
        places_ahead = {x: (at.offset, at.size) for x, at in ahead}
        client.link.send(m.ObjectsPinned(request, tuple(places), files, lost, codes, places_ahead))

    def _ask(self, effect: spilling.AskPinningClients) -> None:
        for client_id in effect.clients:
            client = self._clients.get(client_id)
            if client is not None:
                client.link.send(m.StorePressure(effect.request))

    def damaged(self, object_id: bytes, why: str) -> None:
        self.table.damaged(object_id, why)
        self._run_effects()

    # --- contents -----------------------------------------------------------------------------------------------------

    def promote(self, object_id: bytes) -> bool:
        """Makes a copy the primary one, if it is here. Returns whether it is."""
        self._catch_up()
        return self.table.promote(object_id)

    def demote(self, object_ids: Iterable[bytes]) -> None:
        """Another node has the primary copies of these."""
        self._read_ledgers()
        for object_id in object_ids:
            self.table.demote(object_id)
        self._run_effects()

    def primaries(self) -> Iterable[tuple[bytes, int, bytes]]:
        """Id, size and owner of each object whose primary copy is here."""
        self._catch_up()
        return list(self.table.primaries())

    def has(self, object_id: bytes) -> bool:
        """Whether the complete object is here."""
        if object_id in self.table:
            return True
        self._catch_up()
        return object_id in self.table

    @property
    def used_share(self) -> float:
        """The fraction of memory that evicting copies cannot free."""
        return self.table.unevictable_bytes / self.table.capacity_bytes

    # --- for the CLI --------------------------------------------------------------------------------------------------

    def usage(self) -> dict[str, int]:
        """Bytes used, pinned, evictable and on disk, and numbers of objects. Space that is only lent is not used."""
        self._catch_up()
        store = self._store
        stats = store.table.stats()
        lent = sum(LEDGER_BYTES + loan.end - loan.next for _, loan, _ in self._loans.values())
        return {
            **stats._replace(used_bytes=stats.used_bytes - lent, pinned_bytes=stats.pinned_bytes - lent)._asdict(),
            "read_direct_bytes_total": store.read_direct_bytes_total,
            "waiting_creations": store.waiting_creations,
        }

    def spill_room_bytes(self) -> float:
        """How much more the settings allow in spill files."""
        most = self._store.limits.file_bytes_max
        return most - self.table.file_bytes if most else float("inf")

    def capacity_and_free(self) -> tuple[int, int]:
        """The store's capacity and free space, in bytes. Copies that can be evicted count as free."""
        stats = self.table.stats()
        return stats.capacity_bytes, stats.capacity_bytes - stats.pinned_bytes

    def rows(self) -> list[dict[str, Any]]:
        """Every object here, with its owner and pins."""
        self._catch_up()
        return [
            {
                **row._asdict(),
                "object_id": object_id_of(row.object_id).hex(),
                "owner": row.owner.hex(),
                "creator": row.creator.hex(),
                "pins": {client_id.hex(): count for client_id, count in row.pins.items()},
            }
            for row in self.table.rows()
        ]


def limits_of(config: Config, capacity_bytes: int) -> spilling.Limits:
    percent = config.spill_threshold_percent
    threshold = int(capacity_bytes * percent / 100) if 0 <= percent <= 100 else capacity_bytes
    return spilling.Limits(threshold, config.spill_bytes_max, config.store_room_wait_ms)


def _log_misuse(client: Client, error: StoreError) -> None:
    log.warning("client %s (pid %d): %s", short(client.worker_id), client.pid, error)
