"""Object store pressure: queues requests for space, spills objects and restores them for readers.

Role: pure. `SpillingStore` adds queues and policy to the object table: events in, effects out (`take_effects`). Worker
ids identify clients, opaque tokens identify requests. The shell calls `settle` after each batch of events, and every
few milliseconds while `waiting`.

Rules:
- Space is freed in order of cost. Cached copies are evicted first (including restored ones, which have files). Then
  primaries without client pins are spilled, least recently used first. Above `threshold_bytes` they are written in
  advance, and stay in memory until the space is needed.
- Two lanes, creations and restores, take turns to get space. Creations queue fairly between clients. While the current
  lane waits for space that is being freed, the other waits too, so neither starves.
- **A restore never waits for space that may not come.** If spilling and eviction cannot free enough, readers read the
  file directly into private memory. So a reader that holds some objects and waits for others cannot deadlock.
- **Nor does a creation.** If the objects in memory are in use, the creator writes a file directly. An object larger
  than the store goes to a file at once.
- A creation that does not fit on disk either is stuck. Others that fit may overtake it, and it is refused after
  `room_wait_ms`. Nothing is refused while spilling makes progress. An object that can never fit is refused at once.
- Clients keep pins on objects that they may read again. Before refusing a request or sending it to a file, the store
  asks them to release unused pins, and waits up to `ASK_TIMEOUT_MS`.
- Loans and pins in advance only save requests. They are given while the store is far from spilling, and count as
  unused pins.
- After a failed write the object stays in memory, and the store does not rely on spilling until a write succeeds. It
  retries one write at a time, with exponential backoff, and only while space is needed.

Rejected: always restores first (returning readers would starve creators); refusing by request age (a slow disk is no
reason to fail a job); one lane for reads and writes (a restore would wait behind writes that wait for it).
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

import msgspec

from ftray.base.backoff import Backoff
from ftray.store.fair_queue import FairQueue
from ftray.store.records import (
    ON_DISK,
    UNSEALED,
    Created,
    CreatedFile,
    Exists,
    FileLocation,
    Full,
    Job,
    Loan,
    Lost,
    MemoryLocation,
    StoreError,
)
from ftray.store.table import ObjectTable

WRITES_MAX: Final = 4
"""Concurrent jobs per lane: enough to keep it busy, few enough that decisions do not go stale."""
READS_MAX: Final = 4
ASK_TIMEOUT_MS: Final = 100.0
"""How long the store waits for clients with pins to answer."""
ASK_PAUSE_MS: Final = 50.0
"""The pause after a request to clients with pins that freed nothing."""
ASK_AHEAD_MS: Final = 1_000.0
"""The interval between requests to clients with pins while nothing waits for space."""
WRITERS_TIMEOUT_MS: Final = 100.0
"""How long a creation waits for unsealed objects, which can be spilled once sealed."""
SPARE_SHARES: Final = 8
"""One loan, or one request's pins in advance, takes at most the spare bytes divided by this number."""
AHEAD_BYTES_MAX: Final = 32 << 20
RETRY_MS: Final = Backoff(100.0, 30_000.0)


class Limits(NamedTuple):
    threshold_bytes: int
    """When more than this is only in memory, primaries are written in advance."""
    file_bytes_max: int
    """The total size of spill files; 0 is limited only by the disk."""
    room_wait_ms: float
    """How long a creation may be stuck."""
    setting: str = "spill_bytes_max"
    """The setting from which `file_bytes_max` follows."""


class Refusal(Enum):
    INVALID = "invalid"
    FULL = "full"
    DISK_FULL = "disk full"


class Refused(msgspec.Struct, frozen=True):
    """A creation is refused; `text` is the disk error or the client's mistake."""

    why: Refusal
    full: Full | None
    text: str = ""


Outcome = Created | CreatedFile | Exists | Refused
Readable = MemoryLocation | FileLocation | Lost | None
"""Where an object can be read, or why not; None: it is not here."""


class CreateAnswer(msgspec.Struct, frozen=True):
    """Effect: the answer to a creation."""

    token: object
    outcome: Outcome


class PinAnswer(msgspec.Struct, frozen=True):
    """Effect: the answer to a pin request, in request order. Objects with a location are pinned."""

    token: object
    results: tuple[Readable, ...]


class Unlink(msgspec.Struct, frozen=True):
    """Effect: delete these files."""

    numbers: tuple[int, ...]


class AskPinningClients(msgspec.Struct, frozen=True):
    """Effect: ask these clients to release unused pins. Report each reply with `client_answered`."""

    request: int
    clients: tuple[bytes, ...]


Effect = CreateAnswer | PinAnswer | Job | Unlink | AskPinningClients
"""A `Job` asks to write or read a file. Report with `written`, `read` or `*_failed`."""


class _Creation(msgspec.Struct, eq=False):
    token: object
    object_id: bytes
    size: int
    client: bytes
    owner: bytes
    primary: bool
    asked_ms: float
    has_tried: bool
    """Whether writing the object's file has failed."""
    stuck_ms: float | None = None
    """Since when the creation has been stuck."""


class _PinRequest(msgspec.Struct, eq=False):
    token: object
    client: bytes
    results: list[Readable]
    in_place: bool
    left: int = 0
    """How many are still being written or restored."""
    dead: bool = False


def _over(limits: Limits) -> str:
    return f"spilled objects are limited to {limits.file_bytes_max:,} bytes in total ({limits.setting})"


class _Lane(Enum):
    SERVED = "served"
    BLOCKED = "blocked"
    IDLE = "idle"


class SpillingStore:
    """An object table with queued creations, pin requests, spilling and restoring."""

    def __init__(self, capacity_bytes: int, limits: Limits) -> None:
        self.table = ObjectTable(capacity_bytes)
        self.limits = limits
        self.read_direct_bytes_total = 0
        """Bytes that readers were told to read directly from files."""
        self._effects: list[Effect] = []
        self._creations: FairQueue[_Creation] = FairQueue()
        self._restores: dict[bytes, int] = {}
        """Sizes of the objects that wait for space to be restored, in arrival order."""
        self._restore_bytes = 0
        self._restores_turn = True
        self._short = False
        """A request lacked space in this `settle`."""
        self._stalled_ms: float | None = None
        """When the last refused creation got stuck, if none was served since."""
        self._waiters: dict[bytes, list[tuple[_PinRequest, int]]] = {}
        """The requests that wait for each object being written or restored, with the object's position in each
        request."""
        self._pending: dict[bytes, dict[_PinRequest, None]] = {}
        """Unanswered pin requests by client."""
        self._writes = 0
        self._reading: dict[int, bytes] = {}
        self._failures = 0
        """Failed writes since the last that succeeded."""
        self._retry_ms = 0.0
        self._disk_full = False
        self._disk_text = ""
        self._asked: set[bytes] = set()
        self._ask_number = 0
        self._asked_until_ms = 0.0
        self._next_ask_ms = 0.0
        self._next_ask_ahead_ms = 0.0
        self._reclaimable_when_asked = 0
        """Free or reclaimable bytes when the clients were asked."""
        self._futile = False
        """The last request to clients has freed nothing so far."""

    # --- client events -----------------------------------------------------------------------------------------------

    def create(
        self,
        token: object,
        object_id: bytes,
        size: int,
        client: bytes,
        owner: bytes,
        now_ms: float,
        primary: bool = True,
        waited_ms: float = 0.0,
    ) -> None:
        """Requests space for a new object; a CreateAnswer follows now or later. `waited_ms` is the time since the
        client's first request, if it then failed to write its file (`file_failed`).
        """
        creation = _Creation(token, object_id, size, client, owner, primary, now_ms - waited_ms, waited_ms > 0.0)
        if not self.waiting or object_id in self.table or not 0 <= size <= self.table.capacity_bytes:
            outcome: Outcome | None = self._try_create(creation)
            if outcome is None and size > self.table.capacity_bytes:
                outcome = self._try_file(creation, now_ms)
                if outcome is None and self._can_never_fit(full := self.table.full_for(size)):
                    outcome = self._refuse(full)
            if outcome is not None:
                self._answer_creation(creation, outcome)
                return
        self._creations.push(client, creation, size)

    def lend(self, client: bytes, size: int, count: int) -> Loan | None:
        """Lends space for up to `count` objects of this size, if the store has plenty."""
        count = min(count, self.spare_bytes // SPARE_SHARES // max(size, 1))
        return self.table.lend(client, size, count)

    def adopt(self, loan: Loan, object_id: bytes, size: int, owner: bytes) -> None:
        """See `ObjectTable.adopt`."""
        self.table.adopt(loan, object_id, size, owner)
        self._wake(object_id)

    def pin_ahead(self, object_ids: tuple[bytes, ...], client: bytes) -> dict[bytes, MemoryLocation]:
        """Pins those objects that are in memory, if the store has plenty of space."""
        pinned: dict[bytes, MemoryLocation] = {}
        left = min(self.spare_bytes // SPARE_SHARES, AHEAD_BYTES_MAX)
        for object_id in object_ids:
            if object_id not in pinned and object_id in self.table and self.table.size_of(object_id) <= left:
                found = self.table.pin(object_id, client)
                if isinstance(found, MemoryLocation):
                    pinned[object_id] = found
                    left -= found.size
        return pinned

    def seal(self, object_id: bytes, client: bytes, checksum: int = 0) -> None:
        """Seals a written object. Raises StoreError if the client is not writing it."""
        self.table.seal(object_id, client, checksum)
        self._wake(object_id)

    def abort(self, object_id: bytes, client: bytes) -> None:
        """Aborts a creation; waiters learn that the object is missing. Raises StoreError."""
        self.table.abort(object_id, client)
        self._wake(object_id)

    def free(self, object_id: bytes, owner: bytes | None = None, only_primary: bool = False) -> None:
        """See `ObjectTable.free`."""
        self.table.free(object_id, owner, only_primary)
        self._wake(object_id)

    def pin(self, token: object, object_ids: tuple[bytes, ...], client: bytes, in_place: bool = False) -> None:
        """Pins objects for a client. A PinAnswer follows when each is readable or known to be missing. `in_place`:
        none is restored."""
        request = _PinRequest(token, client, [None] * len(object_ids), in_place)
        for position, object_id in enumerate(object_ids):
            if not self._try_pin(request, position, object_id):
                request.left += 1
        if request.left:
            self._pending.setdefault(client, {})[request] = None
        else:
            self._effects.append(PinAnswer(token, tuple(request.results)))

    def release(self, object_id: bytes, client: bytes) -> None:
        """Releases a client's pin. Raises StoreError if it has none."""
        self.table.release(object_id, client)

    def client_answered(self, client: bytes, request: int) -> None:
        """Records that a client has released its unused pins."""
        if request == self._ask_number:
            self._answered(client)

    def drop_client(self, client: bytes, has_successor: bool = False) -> None:
        """Drops a dead process's pins, requests and unsealed objects and, without a successor, those it owned."""
        given_up = [creation.object_id for creation in self._creations.drop(client)]
        for request in self._pending.pop(client, ()):
            request.dead = True
        aborted = self.table.drop_client(client)
        self._answered(client)
        owned = self.table.owned_by(client) if not has_successor else []
        for object_id in owned:
            self.table.free(object_id)
        for object_id in (*aborted, *owned, *given_up):
            self._wake(object_id)

    # --- disk events -------------------------------------------------------------------------------------------------

    def written(self, number: int, checksum: int) -> bytes:
        """A file is complete. Returns the id of its object."""
        self._writes -= 1
        self._failures = 0
        return self.table.spilled(number, checksum)

    def write_failed(self, number: int, disk_full: bool, text: str, now_ms: float) -> None:
        """A write failed and left no file."""
        self._writes -= 1
        self.table.spill_failed(number)
        self.file_failed(disk_full, text, now_ms)

    def read(self, number: int) -> None:
        """A restore is complete."""
        object_id = self._reading.pop(number)
        self.table.restored(number)
        self._wake(object_id)

    def read_failed(self, number: int, lost: str) -> None:
        """A restore failed. `lost` says why the file is unusable; if it is empty, readers try the file directly."""
        object_id = self._reading.pop(number)
        self.table.restore_failed(number, lost)
        if lost:
            self._wake(object_id)
        else:
            self._send_to_file(object_id)

    def end_trim(self, object_id: bytes, number: int, size: int, checksum: int) -> None:
        """See `ObjectTable.end_trim`."""
        file_bytes = self.table.file_bytes
        self.table.end_trim(number, size, checksum)
        if self.table.file_bytes < file_bytes:
            self._retry_ms = 0.0
        self._wake(object_id)

    # --- decisions ---------------------------------------------------------------------------------------------------

    @property
    def waiting(self) -> bool:
        """Whether a request waits for space. If so, call `settle` again even without events."""
        return bool(self._creations or self._restores)

    @property
    def stuck_since_ms(self) -> float | None:
        """Since when a creation has waited for space that spilling will not free."""
        return min((each.stuck_ms for _, each in self._creations.heads() if each.stuck_ms is not None), default=None)

    @property
    def spare_bytes(self) -> int:
        """How far the store is from spilling."""
        return 0 if self.waiting else max(0, self.limits.threshold_bytes - self.table.unevictable_bytes)

    @property
    def waiting_creations(self) -> int:
        return len(self._creations)

    def settle(self, now_ms: float) -> None:
        """Acts on the events and the time elapsed since the last call."""
        self._short = False
        if self.waiting:
            self._serve(now_ms)
        table = self.table
        crowded = table.unevictable_bytes > self.limits.threshold_bytes
        if self._short or crowded:
            self._spill(now_ms)
        if crowded and not self.waiting and not table.spillable_bytes and not self._writes:
            # No request waits yet, but the store is full of pins that may be unused.
            if now_ms >= self._next_ask_ahead_ms and self._may_ask(now_ms):
                self._next_ask_ahead_ms = now_ms + ASK_AHEAD_MS

    def take_effects(self) -> list[Effect]:
        """Returns and clears the pending effects, in order."""
        effects, self._effects = self._effects, []
        unlinks = self.table.take_unlinks()
        if unlinks:
            effects.append(Unlink(tuple(unlinks)))
        return effects

    # --- space -------------------------------------------------------------------------------------------------------

    def _try_create(self, creation: _Creation) -> Created | Exists | Refused | None:
        """The outcome, or None if only space is lacking."""
        c = creation
        try:
            made = self.table.create(c.object_id, c.size, c.client, c.owner, c.primary)
        except StoreError as error:
            return Refused(Refusal.INVALID, None, str(error))
        return None if isinstance(made, Full) else made

    def _try_file(self, creation: _Creation, now_ms: float) -> CreatedFile | None:
        """Lets the creator write a file, unless the disk has no space for it.

        Each creation may try the disk once. It tries again only if there is nothing to spill, which would test the
        disk.
        """
        c = creation
        if self._over_limit(c.size):
            return None
        spills = self.table.spillable_bytes > 0 and c.size <= self.table.capacity_bytes
        if c.has_tried and (spills or now_ms < self._retry_ms):
            return None
        return self.table.create_file(c.object_id, c.size, c.client, c.owner, c.primary)

    def _over_limit(self, size: int) -> bool:
        most = self.limits.file_bytes_max
        return bool(most) and self.table.file_bytes + size > most

    def _serve(self, now_ms: float) -> None:
        """Allocates the available space to the two lanes in turn."""
        while True:
            lanes = [self._serve_creation, self._serve_restore]
            if self._restores_turn:
                lanes.reverse()
            result = lanes[0](now_ms)
            if result is _Lane.IDLE:
                if lanes[1](now_ms) is not _Lane.SERVED:
                    return
            elif result is _Lane.BLOCKED:
                return
            else:
                self._restores_turn = not self._restores_turn

    def _serve_creation(self, now_ms: float) -> _Lane:
        for client, creation in self._creations.heads():
            outcome: Outcome | None = self._try_create(creation)
            if outcome is None:
                full = self.table.full_for(creation.size)
                if full.needed <= full.capacity:
                    self._short = True
                    if self._spilling_suffices(full):
                        creation.stuck_ms = self._stalled_ms = None
                        return _Lane.BLOCKED
                if creation.stuck_ms is None:
                    # Time queued behind a refused creation counts, so that timeouts do not add up.
                    since = self._stalled_ms
                    if since is None:
                        since = creation.asked_ms if creation.has_tried else now_ms
                    creation.stuck_ms = max(creation.asked_ms, since)
                waited_ms = now_ms - creation.stuck_ms
                if (
                    full.needed <= full.capacity
                    and waited_ms < self.limits.room_wait_ms
                    and (self._may_ask(now_ms) or (self.table.creating_bytes and waited_ms < WRITERS_TIMEOUT_MS))
                ):
                    return _Lane.BLOCKED
                outcome = self._try_file(creation, now_ms)
                if outcome is None:
                    if waited_ms < self.limits.room_wait_ms:
                        continue
                    outcome = self._refuse(full)
                    self._stalled_ms = creation.stuck_ms
            if not isinstance(outcome, Refused):
                self._stalled_ms = None
            self._creations.pop(client)
            self._answer_creation(creation, outcome)
            return _Lane.SERVED
        return _Lane.IDLE

    def _answer_creation(self, creation: _Creation, outcome: Outcome) -> None:
        self._effects.append(CreateAnswer(creation.token, outcome))
        if isinstance(outcome, Refused):
            self._wake(creation.object_id)  # readers may be waiting for this client's earlier attempt

    def _refuse(self, full: Full) -> Refused:
        """The cause is always the disk, since objects that do not fit in memory go there."""
        if self._over_limit(full.needed):
            return Refused(Refusal.DISK_FULL, full, _over(self.limits))
        return Refused(Refusal.DISK_FULL if self._disk_full else Refusal.FULL, full, self._disk_text)

    def _can_never_fit(self, full: Full) -> bool:
        """Whether the object cannot fit, whatever is released."""
        most = self.limits.file_bytes_max
        return full.needed > full.capacity and (not self.table.file_bytes or 0 < most < full.needed)

    def _serve_restore(self, now_ms: float) -> _Lane:
        for object_id in self._restores:
            if len(self._reading) >= READS_MAX:
                return _Lane.IDLE
            job = None
            if any(not request.dead for request, _ in self._waiters.get(object_id, ())):
                job = self.table.begin_restore(object_id)
                if isinstance(job, Full) and job.needed <= job.capacity:
                    self._short = True
                    if self._spilling_suffices(job) or self._may_ask(now_ms):
                        return _Lane.BLOCKED
            self._restore_bytes -= self._restores.pop(object_id)
            if isinstance(job, Job):
                self._reading[job.number] = object_id
                self._effects.append(job)
            elif job is not None:
                self._send_to_file(object_id)
            else:  # it was freed, or has no waiters left
                self._wake(object_id)
            return _Lane.SERVED
        return _Lane.IDLE

    def _spilling_suffices(self, full: Full) -> bool:
        """Whether spilling alone will free enough space."""
        moving = self.table.spillable_bytes + self.table.spilling_bytes
        return moving > 0 and not self._failures and full.needed <= full.free + full.evictable + moving

    # --- spilling ----------------------------------------------------------------------------------------------------

    def _spill(self, now_ms: float) -> None:
        table = self.table
        if self._failures and (self._writes or now_ms < self._retry_ms):
            return
        wanted = min(self._creations.waiting_bytes + self._restore_bytes, table.capacity_bytes) if self._short else 0
        limit = 1 if self._failures else WRITES_MAX
        while self._writes < limit:
            size = table.next_spill_bytes()
            if not size:
                return
            # Free space may be fragmented: then spill one at a time until the object fits.
            short = self._short and (table.capacity_bytes - table.unevictable_bytes < wanted or not self._writes)
            if not short and table.unevictable_bytes <= self.limits.threshold_bytes:
                return
            if self._over_limit(size):
                table.postpone_spill()
                self.file_failed(True, _over(self.limits), now_ms)
                return
            job = table.begin_spill()
            assert job is not None
            self._writes += 1
            self._effects.append(job)

    def file_failed(self, disk_full: bool, text: str, now_ms: float) -> None:
        """A file could not be written, by the store or by a client that has then aborted its creation."""
        self._retry_ms = now_ms + RETRY_MS.pause(self._failures)
        self._failures += 1
        self._disk_full = disk_full
        self._disk_text = text

    # --- clients with pins -------------------------------------------------------------------------------------------

    def _may_ask(self, now_ms: float) -> bool:
        """Asks clients to release unused pins. False if there is no answer to wait for."""
        if self._asked:
            if now_ms < self._asked_until_ms:
                return True
            self._asked.clear()
        if self._futile:
            self._futile = False
            self._next_ask_ms = now_ms + ASK_PAUSE_MS
        clients = self.table.pinning_clients() if now_ms >= self._next_ask_ms else ()
        if not clients:
            return False
        self._futile = True
        self._reclaimable_when_asked = self._reclaimable_bytes()
        self._asked.update(clients)
        self._ask_number += 1
        self._asked_until_ms = now_ms + ASK_TIMEOUT_MS
        self._effects.append(AskPinningClients(self._ask_number, tuple(clients)))
        return True

    def _answered(self, client: bytes) -> None:
        self._asked.discard(client)
        if not self._asked and self._reclaimable_bytes() > self._reclaimable_when_asked:
            self._futile = False

    def _reclaimable_bytes(self) -> int:
        """Including the free ones."""
        return self.table.capacity_bytes - self.table.unevictable_bytes + self.table.spillable_bytes

    # --- readers -----------------------------------------------------------------------------------------------------

    def _try_pin(self, request: _PinRequest, position: int, object_id: bytes) -> bool:
        """Pins an object or finds it missing. If it is not readable yet, queues the request and returns False."""
        found = self.table.pin(object_id, request.client)
        if found is ON_DISK and (request.in_place or self.table.owner_of_copy(object_id) is not None):
            # A copy on disk lasts only while it is pinned, so it cannot wait for a restore.
            if self._pin_file(request, position, object_id):
                return True
        if found is not ON_DISK and found is not UNSEALED:
            request.results[position] = found
            return True
        self._waiters.setdefault(object_id, []).append((request, position))
        if found is ON_DISK and object_id not in self._restores and object_id not in self._reading.values():
            size = self.table.size_of(object_id)
            self._restores[object_id] = size
            self._restore_bytes += size
        return False

    def _pin_file(self, request: _PinRequest, position: int, object_id: bytes) -> bool:
        place = request.results[position] = self.table.pin_file(object_id, request.client)
        if place is not None and not request.in_place:
            self.read_direct_bytes_total += place.size
        return place is not None

    def _count_answered(self, request: _PinRequest) -> None:
        request.left -= 1
        if not request.left:
            pending = self._pending[request.client]
            del pending[request]
            if not pending:
                del self._pending[request.client]
            self._effects.append(PinAnswer(request.token, tuple(request.results)))

    def _wake(self, object_id: bytes) -> None:
        """Retries the requests that wait for an object whose state changed."""
        for request, position in self._waiters.pop(object_id, ()):
            if not request.dead and self._try_pin(request, position, object_id):
                self._count_answered(request)

    def _send_to_file(self, object_id: bytes) -> None:
        """Tells the waiters to read the object's file, since memory is full."""
        for request, position in self._waiters.pop(object_id, ()):
            if request.dead:
                continue
            if self._pin_file(request, position, object_id) or self._try_pin(request, position, object_id):
                self._count_answered(request)
