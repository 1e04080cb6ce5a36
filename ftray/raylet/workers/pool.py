"""The worker pool: assigns workers to requests, and decides how many to keep.

Role: pure. The pool tracks each worker's state, matches requests with idle workers, and decides how many to fork and
which should exit. The shell (`processes.py`) forks and kills. Times are milliseconds of a monotonic clock.

    STARTING ──registered──► IDLE ──acquire──► BUSY ──release──► IDLE        any ──gone──► forgotten
                              │ ▲                             │ keep
                       expire ▼ │ it stayed                     ▼
                             LEAVING                         KEEPING

Rules:
- A worker serves only its first job, because its modules, globals and objects belong to that job. It is likewise bound
  to its runtime environment, or to having none.
- A worker that *owns* something (objects that others hold, submitted tasks) would lose it if its next task crashed. So
  other workers are preferred, and forked while fewer than `_owners_max` are owners. From then on an owner comes before
  a fresh worker, which would be replaced at once. Without that cap, a program whose every task leaves objects behind
  would need a process per task. Actors never get an owner.
- A request excludes the owners above its task, so no worker runs its own tasks.
- A KEEPING worker takes no more work, and exits by itself when its objects are released.
- The pool keeps one warm worker per CPU, and always `extra` fresh ones (without a job), so a killed worker is replaced
  at once. Further requests fork as many as they need.
- A request for another interpreter (`pip`, `uv` or a hash seed) cannot use a fresh worker. One is *launched* for it,
  bound to its job and environment from the start. If such workers die, the environment is blamed, not the node.
- So is one for a request that prefers preloaded libraries. A task takes any idle worker of its job first, and an actor
  only one that has libraries. If such a worker dies, the waiting requests take ordinary ones.
  For each of `spares`, one unused preloaded worker is kept, so that a killed one is replaced at once.
- Surplus workers idle for over `idle_kill_ms` are *asked* to exit; an owner may stay. If idle workers pile up (each
  environment has its own), the oldest are asked sooner.
- If consecutive workers die before registering, the pool forks one at a time with exponential backoff. After
  `FAILURES_MAX` it reports that, once, and keeps trying even without requests, so that the recovery is noticed.

Rejected: a pool per job (an idle job would keep a node's worth of processes); killing idle workers outright (their
objects would be lost).
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Collection, Hashable

import msgspec

from ftray.base.backoff import Backoff

FAILURES_MAX = 5
"""This many consecutive deaths before registration are an error."""
GIVE_UP_MS = 30_000.0
"""Requests fail if no worker has started for this long, and no running task will free one."""
LAUNCH_FAILURES_MAX = 3
"""After this many such deaths of launched workers, their requests fail."""
BACKOFF_MS = Backoff(50.0, 5_000.0)
STARTING_MAX = 32
"""No more than this many start at the same time."""
OWNERS_MIN, OWNERS_PER_CPU = 8, 2
"""The number of owning workers at which the pool starts to reuse them."""
SPARE_HOLDERS_MAX = 16
"""The most workers that stay for objects whose borrowers are unknown."""
IDLE_SURPLUS_MAX = 8
"""Idle workers beyond twice the warm count plus this exit without waiting for the idle timeout."""


class State(enum.IntEnum):
    STARTING = 1
    IDLE = 2
    BUSY = 3
    LEAVING = 4
    KEEPING = 5


class Libraries(enum.Flag):
    """What a worker has of the libraries that can be preloaded."""

    NONE = enum.auto()
    IMPORTED = enum.auto()
    PRELOADED = enum.auto()
    ANY = NONE | IMPORTED | PRELOADED


class Worker(msgspec.Struct, eq=False):
    """A worker process as the pool sees it."""

    worker_id: bytes
    since_ms: float
    state: State = State.STARTING
    job_id: bytes = b""
    """The job that it is permanently bound to; empty while it is fresh."""
    environment: str = ""
    """The key of its applied or pending runtime environment; meaningless while it is fresh."""
    dedicated: bool = False
    """The worker is an actor, or about to become one."""
    blocked: bool = False
    """The worker waits in `get` and has lent its CPU."""
    owns: bool = False
    """The worker owns something that others need."""
    libraries: Libraries = Libraries.NONE
    is_used: bool = False

    @property
    def is_spare(self) -> bool:
        return self.libraries is Libraries.PRELOADED and not self.is_used


class Request(msgspec.Struct, frozen=True):
    """A request for a worker of a job and environment, other than those in `excluded`."""

    token: Hashable
    job_id: bytes
    dedicated: bool
    environment: str
    excluded: Collection[bytes]
    python: str
    """The environment's interpreter; empty for the node's."""
    preload: Hashable = None
    """If set, a new worker for it comes from a library server. The shell chooses that by this value."""
    barred: bool = False
    """The request must not get a preloaded worker."""
    hash_seed: int | None = None
    """The hash seed of `python`, if it is not the cluster's."""

    @property
    def accepted(self) -> Libraries:
        if self.barred:
            return ~Libraries.PRELOADED
        return ~Libraries.NONE if self.preload is not None and self.dedicated else Libraries.ANY


class WorkerPool:
    """The workers' states and the queued requests. `cpus` is rounded down; a node without CPUs keeps `extra`
    workers."""

    def __init__(self, cpus: float, extra: int, idle_kill_ms: float) -> None:
        self.workers: dict[bytes, Worker] = {}
        self.failures = 0
        """Workers in a row that died before they registered."""
        self.spares: dict[tuple[bytes, str], Request] = {}
        """By job and environment: how to launch a spare. The shell sets this."""
        self._keep = int(cpus) + extra
        self._extra = extra
        self._idle_kill_ms = idle_kill_ms
        self._starting_max = min(STARTING_MAX, max(4, 2 * int(cpus)))
        self._requests: dict[Hashable, Request] = {}
        self._launch_requests: dict[Hashable, Request] = {}
        """The requests that name an interpreter, or prefer preloaded libraries."""
        self._launching: dict[bytes, tuple[bytes, str]] = {}
        """The job and environment of each launched worker that is starting. `_starting` does not count these."""
        self._launch_failures: dict[tuple[bytes, str], int] = {}
        self._fresh: dict[bytes, Worker] = {}
        """Idle workers without a job; `_idle` has the others, by job and environment. Both are used last in, first out.
        """
        self._idle: dict[tuple[bytes, str], dict[bytes, Worker]] = {}
        self._idle_number = 0
        """The number of workers in `_idle`."""
        self._owners_idle: dict[tuple[bytes, str], dict[bytes, Worker]] = {}
        """Idle owners, kept apart from `_idle`."""
        self._owners = 0
        """The number of owners that are idle or running tasks."""
        self._owners_max = max(OWNERS_MIN, OWNERS_PER_CPU * int(cpus))
        self._spare_holders: dict[bytes, None] = {}
        self._starting = 0
        self._task_busy = 0
        self._task_requests = 0
        self._retry_at_ms = 0.0
        self._failing_since_ms = 0.0

    @property
    def is_failing(self) -> bool:
        return self.failures >= FAILURES_MAX

    def is_hopeless(self, now_ms: float) -> bool:
        """Whether the waiting requests should fail."""
        return self.is_failing and not self._task_busy and now_ms - self._failing_since_ms >= GIVE_UP_MS

    # --- events from the shell ---------------------------------------------------------------------------------------

    def started(self, worker_id: bytes, now_ms: float) -> None:
        """A fork was requested."""
        self.workers[worker_id] = Worker(worker_id, now_ms)
        self._starting += 1

    def launched(self, worker_id: bytes, request: Request, now_ms: float) -> None:
        """A worker with the request's interpreter or libraries was requested."""
        worker = self.workers[worker_id] = Worker(worker_id, now_ms)
        worker.libraries = Libraries.NONE if request.preload is None else Libraries.PRELOADED
        worker.job_id, worker.environment = self._launching[worker_id] = request.job_id, request.environment

    def launch_failed(self, worker_id: bytes) -> list[Hashable]:
        """Call before `gone` for a worker that never registered. Returns the tokens of the requests to give up."""
        key = self._launching.get(worker_id)
        if key is None:
            return []
        tokens = [each.token for each in self._launch_requests.values() if (each.job_id, each.environment) == key]
        if self.workers[worker_id].libraries is Libraries.PRELOADED:
            self.spares.pop(key, None)
            self.stop_preloading(tokens)
            return []
        failures = self._launch_failures.pop(key, 0) + 1
        if tokens and failures < LAUNCH_FAILURES_MAX:
            self._launch_failures[key] = failures
            return []
        return tokens

    def stop_preloading(self, tokens: Collection[Hashable], barred: bool = False) -> None:
        """Makes these requests take ordinary workers from now on."""
        for token in tokens:
            old = self._requests[token]
            request = self._requests[token] = msgspec.structs.replace(old, preload=None, barred=barred or old.barred)
            if request.python:
                self._launch_requests[token] = request
            else:
                self._launch_requests.pop(token, None)

    def waiting(self) -> list[Request]:
        return list(self._requests.values())

    def imported(self, worker_id: bytes) -> None:
        """The worker has imported a library."""
        if (worker := self.workers.get(worker_id)) is not None and worker.libraries is Libraries.NONE:
            worker.libraries = Libraries.IMPORTED

    def registered(self, worker_id: bytes, now_ms: float) -> bool:
        """The worker is ready to serve. False if it is not one that was starting."""
        worker = self.workers.get(worker_id)
        if worker is None or worker.state is not State.STARTING:
            return False
        if worker.job_id:
            self._launch_failures.pop(self._launching.pop(worker_id), None)
        else:
            self._starting -= 1
            self.failures = 0
            self._retry_at_ms = 0.0
        self._make_idle(worker, now_ms)
        return True

    def gone(self, worker_id: bytes, now_ms: float) -> bool:
        """The process is dead or could not be forked. True if repeated start failures should now be reported."""
        worker = self.workers.pop(worker_id, None)
        if worker is None or self._launching.pop(worker_id, None) is not None:
            return False
        if worker.state is State.STARTING:
            self._starting -= 1
            self.failures += 1
            if self.failures <= FAILURES_MAX:
                self._failing_since_ms = now_ms
            if self.failures > 1:  # one may have been killed from outside: it is replaced at once
                self._retry_at_ms = now_ms + BACKOFF_MS.pause(self.failures - 2)
            return self.failures == FAILURES_MAX
        self._stop_counting(worker)
        self._spare_holders.pop(worker_id, None)
        return False

    # --- serving -----------------------------------------------------------------------------------------------------

    def acquire(
        self,
        job_id: bytes,
        dedicated: bool = False,
        environment: str = "",
        excluded: Collection[bytes] = (),
        takes_fresh: bool = True,
        accepted: Libraries = Libraries.ANY,
    ) -> Worker | None:
        """Takes an idle worker for the job and marks it busy; None if there is none."""
        key = (job_id, environment)
        worker = _last(self._idle.get(key), excluded, accepted)
        if worker is None and self._owners_idle and not dedicated and self._may_use_owners():
            worker = _last(self._owners_idle.get(key), excluded, accepted)
        if worker is None and takes_fresh:
            worker = _last(self._fresh, excluded, accepted)
        if worker is None:
            return None
        self._take_idle(worker)
        worker.state = State.BUSY
        worker.job_id = job_id
        worker.environment = environment
        worker.dedicated = dedicated
        worker.blocked = False
        worker.is_used = True
        self._count_busy(worker, 1)
        return worker

    def request(
        self,
        token: Hashable,
        job_id: bytes,
        dedicated: bool = False,
        environment: str = "",
        excluded: Collection[bytes] = (),
        python: str = "",
        preload: Hashable = None,
        barred: bool = False,
        hash_seed: int | None = None,
    ) -> None:
        """Queues a request for a worker not in `excluded`, for `match` to serve. Idempotent per token."""
        if token not in self._requests:
            request = Request(token, job_id, dedicated, environment, excluded, python, preload, barred, hash_seed)
            self._requests[token] = request
            if python or preload is not None:
                self._launch_requests[token] = request
            self._task_requests += not dedicated

    def cancel(self, token: Hashable) -> None:
        """Leaves the queue, if the token is in it."""
        if (request := self._requests.pop(token, None)) is not None:
            self._launch_requests.pop(token, None)
            self._task_requests -= not request.dedicated

    def match(self) -> list[tuple[Hashable, Worker]]:
        """Assigns idle workers to requests, first come first served as far as jobs allow."""
        found: list[tuple[Hashable, Worker]] = []
        if self._requests and (self._fresh or self._idle or self._owners_idle):
            for request in list(self._requests.values()):
                worker = self.acquire(
                    request.job_id,
                    request.dedicated,
                    request.environment,
                    request.excluded,
                    request.token not in self._launch_requests,
                    request.accepted,
                )
                if worker is not None:
                    self.cancel(request.token)
                    found.append((request.token, worker))
                elif not self._fresh and not self._idle and not self._owners_idle:
                    break
        return found

    def release(self, worker_id: bytes, now_ms: float) -> None:
        """The worker's lease has ended, and it is still alive."""
        worker = self.workers.get(worker_id)
        if worker is not None and worker.state is State.BUSY:
            self._stop_counting(worker)
            worker.blocked = worker.dedicated = False
            self._make_idle(worker, now_ms)

    def retire(self, worker_id: bytes) -> None:
        """The worker is not to be used again, whatever it is doing; `gone` will follow."""
        worker = self.workers.get(worker_id)
        if worker is None or worker.state is State.STARTING:
            return
        self._stop_counting(worker)
        worker.state = State.LEAVING
        worker.since_ms = math.inf  # unlike one that was only asked, it never comes back

    def keep(self, worker_id: bytes, now_ms: float, spare: bool) -> bytes | None:
        """Takes a worker out of service; it stays as an owner. `spare`: its objects' borrowers are unknown.

        Returns a worker that must exit if there are too many spare ones.
        """
        worker = self.workers.get(worker_id)
        if worker is None or worker.state is State.STARTING:
            return None
        if worker.state is not State.KEEPING:
            self._stop_counting(worker)
            worker.blocked = worker.dedicated = False
            worker.state = State.KEEPING
            worker.since_ms = now_ms
        if spare:
            self._spare_holders[worker_id] = None
            if len(self._spare_holders) > SPARE_HOLDERS_MAX:
                oldest = next(iter(self._spare_holders))
                del self._spare_holders[oldest]
                return oldest
        return None

    def owns(self, worker_id: bytes, owns: bool) -> None:
        """Sets whether the worker owns something that others need."""
        worker = self.workers.get(worker_id)
        if worker is None or worker.owns == owns or not worker.job_id:
            return
        if worker.state is State.IDLE:
            since_ms = worker.since_ms
            self._take_idle(worker)
            worker.owns = owns
            self._make_idle(worker, since_ms)
        elif worker.state is State.BUSY:
            self._count_busy(worker, -1)
            worker.owns = owns
            self._count_busy(worker, 1)
        else:
            worker.owns = owns

    def block(self, worker_id: bytes, blocked: bool) -> None:
        """A busy worker blocks in `get`, or resumes."""
        worker = self.workers.get(worker_id)
        if worker is not None and worker.state is State.BUSY and worker.blocked != blocked:
            self._count_busy(worker, -1)
            worker.blocked = blocked
            self._count_busy(worker, 1)

    # --- pool size ---------------------------------------------------------------------------------------------------

    def forks(self, now_ms: float) -> int:
        """How many to fork now."""
        if now_ms < self._retry_at_ms:
            return 0
        waiting = len(self._requests) - len(self._launch_requests)
        working = self._idle_count() + self._task_busy + self._task_requests
        wanted = waiting + max(self._extra - len(self._fresh), self._keep - working, int(self.is_failing))
        return max(0, min(wanted, self._starting_max if not self.failures else 1) - self._starting)

    def launches(self) -> list[Request]:
        """The requests for which to launch a worker now."""
        if not self._launch_requests:
            keys = list(self._launching.values())
            return [each for key, each in self.spares.items() if key not in keys and self._spare(key) is None]
        # Each library server has a limit of its own, so that one that is importing holds up no other launch.
        starting = [(key, self.workers[x].libraries is Libraries.PRELOADED) for x, key in self._launching.items()]
        counts = Counter(key if is_preloaded else None for key, is_preloaded in starting)
        found = []
        for request in self._launch_requests.values():
            key = (request.job_id, request.environment)
            source = key if request.preload is not None else None
            if (key, source is not None) in starting:
                starting.remove((key, source is not None))
            elif counts[source] < (self._starting_max if source is None else STARTING_MAX):  # A server forks batches.
                counts[source] += 1
                found.append(request)
        return found

    def expire(self, now_ms: float) -> list[bytes]:
        """Marks surplus idle workers LEAVING and returns them. Call again within `idle_kill_ms`."""
        for worker in self.workers.values():
            if worker.state is State.LEAVING and worker.since_ms + 2 * self._idle_kill_ms <= now_ms:
                self._make_idle(worker, now_ms)  # it stayed, because it owns something
        clean = len(self._fresh) + self._idle_number
        surplus = clean + self._task_busy - self._keep
        fresh_surplus = len(self._fresh) - self._extra
        found: list[bytes] = []
        if surplus > 0:
            due = now_ms - self._idle_kill_ms
            excess = clean - 2 * self._keep - IDLE_SURPLUS_MAX
            old = [
                worker
                for worker in self.workers.values()
                if worker.state is State.IDLE and not worker.owns and (worker.since_ms <= due or excess > 0)
            ]
            spares = [self._spare(key) for key in self.spares]
            old = [worker for worker in old if worker not in spares]
            old.sort(key=lambda worker: worker.since_ms)
            for worker in old:
                if len(found) == surplus or (worker.since_ms > due and len(found) >= excess):
                    break
                if not worker.job_id:
                    if fresh_surplus <= 0:
                        continue
                    fresh_surplus -= 1
                self.retire(worker.worker_id)
                worker.since_ms = now_ms
                found.append(worker.worker_id)
        return found

    def late(self, now_ms: float, start_timeout_ms: float) -> list[bytes]:
        return [
            worker.worker_id
            for worker in self.workers.values()
            if worker.state is State.STARTING and worker.since_ms + start_timeout_ms <= now_ms
        ]

    def retry_in_ms(self, now_ms: float) -> float | None:
        """When `forks` should be asked again after failures; None if it is not waiting."""
        return self._retry_at_ms - now_ms if self._retry_at_ms > now_ms else None

    @property
    def requests(self) -> int:
        return len(self._requests)

    # --- internals ---------------------------------------------------------------------------------------------------

    def _spare(self, key: tuple[bytes, str]) -> Worker | None:
        first = next(iter(self._idle.get(key, {}).values()), None)
        return first if first is not None and first.is_spare else None

    def _idle_count(self) -> int:
        """The number of usable idle workers. Owners count only if they would be reused."""
        count = len(self._fresh) + self._idle_number
        if self._owners_idle and self._may_use_owners():
            count += sum(map(len, self._owners_idle.values()))
        return count

    def _may_use_owners(self) -> bool:
        """Whether the cap on owners is reached, or new workers fail to start."""
        return self._owners >= self._owners_max or self.failures > 1

    def _make_idle(self, worker: Worker, now_ms: float) -> None:
        worker.state = State.IDLE
        worker.since_ms = now_ms
        if not worker.job_id:
            self._fresh[worker.worker_id] = worker
            return
        places = self._owners_idle if worker.owns else self._idle
        key = (worker.job_id, worker.environment)
        if worker.is_spare:  # It is taken last.
            places[key] = {worker.worker_id: worker, **places.get(key, {})}
        else:
            places.setdefault(key, {})[worker.worker_id] = worker
        if worker.owns:
            self._owners += 1
        else:
            self._idle_number += 1

    def _take_idle(self, worker: Worker) -> None:
        if not worker.job_id:
            del self._fresh[worker.worker_id]
            return
        places = self._owners_idle if worker.owns else self._idle
        idle = places[worker.job_id, worker.environment]
        del idle[worker.worker_id]
        if worker.owns:
            self._owners -= 1
        else:
            self._idle_number -= 1
        if not idle:
            del places[worker.job_id, worker.environment]

    def _stop_counting(self, worker: Worker) -> None:
        """Removes the worker from the idle and busy counts."""
        if worker.state is State.IDLE:
            self._take_idle(worker)
        self._count_busy(worker, -1)

    def _count_busy(self, worker: Worker, change: int) -> None:
        """Updates the counts of owners and of workers that use a CPU for tasks."""
        if worker.state is State.BUSY and not worker.dedicated:
            if worker.owns:
                self._owners += change
            if not worker.blocked:
                self._task_busy += change


def _last(idle: dict[bytes, Worker] | None, excluded: Collection[bytes], accepted: Libraries) -> Worker | None:
    """The most recently idle worker that suits."""
    if idle:
        for worker_id in reversed(idle):
            if worker_id not in excluded and idle[worker_id].libraries in accepted:
                return idle[worker_id]
    return None
