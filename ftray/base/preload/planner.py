"""Decides which library servers a node runs, what they import, and which workers they fork.

Role: pure. The shell (`raylet/leasing/preloading.py`) runs `effects` in order. Times are in milliseconds.

Rules:
- A server serves one `Profile`, and only jobs that import its libraries, so other programs do not change.
- It imports when a CPU is free, or after `DEFER_MS`, or at once when a worker is or will be needed.
- An actor waits for a server only if it cannot start without all that the server is importing. A task waits only if
  its program has also named libraries: it may need none, and a plain worker is usually idle.
- Code that a preloaded worker could not serve is *barred* for the rest of its job. All tasks count as one, since they
  share workers.
- A module that has ended the servers of `UNSAFE_TRIES` profiles is left out for all that differ only in their
  assignment, until all servers are idle. A program that gives each rank its own variables would otherwise repeat the
  failing import for each actor.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterable, Mapping
from math import inf
from typing import NamedTuple

import msgspec

from ftray.base.backoff import Backoff
from ftray.base.dicts import put_bounded
from ftray.base.preload.libraries import UNSAFE, large_packages, package_of
from ftray.runtime_env import PRELOAD_MAX

DEFER_MS = 10_000.0
EVICT_AFTER_MS = 10_000.0
"""A server that has forked more recently is not stopped for another, or they would take turns importing."""
PAUSE_MS = Backoff(500.0, 600_000.0)
HEALTHY_MS = 600_000.0
"""A process that ends after this time is replaced without a pause, as is the first that ends sooner."""
LOADING_MS = 600_000.0
"""How long a server that is importing counts as in use."""
MEMORY_PAUSE_MS = 60_000.0
PROFILES_MAX = 64
CODES_MAX = 1_000
UNSAFE_TRIES = 2
"""More than one, because a variable of the first profile may have made the import unsafe."""

SAMPLE_MS = 100
"""The time between samples. The kernel reports CPU times in steps of 10 ms."""
SAMPLE_AGE_MAX_MS = 1_000
FREE_CPUS_MIN = 0.85


class Phase(enum.Enum):
    STOPPED = enum.auto()
    LOADING = enum.auto()
    READY = enum.auto()


TRANSITIONS = {
    Phase.STOPPED: {Phase.LOADING: "modules are due"},
    Phase.LOADING: {Phase.READY: "imported", Phase.STOPPED: "unsafe, dead, or memory is short"},
    Phase.READY: {Phase.LOADING: "more modules are due", Phase.STOPPED: "idle, stale, dead, or over a limit"},
}


class Profile(NamedTuple):
    """All that decides what an import gives, apart from files, which each worker compares for itself."""

    python: str
    """The path of the interpreter; empty for the node's own."""
    paths: tuple[str, ...]
    """The folders of installed packages in the driver's import path."""
    assignment: bytes
    """The encoded `WorkerAssigned` from which a worker derives all its variables and its working directory."""
    named: tuple[str, ...] = ()
    """The modules in the runtime environment's `preload`."""
    hash_seed: int | None = None
    """The hash seed of `python`, if it is not the cluster's."""

    @property
    def installation(self) -> Profile:
        """The profile without its variables and working directory."""
        return self._replace(assignment=b"")


class Work(NamedTuple):
    """What a worker is for."""

    job_id: bytes
    code: str
    """The name of the actor's class, or of a function."""
    is_actor: bool
    named: tuple[str, ...] = ()
    """The modules in the runtime environment's `preload`."""


class Load(NamedTuple):
    """Has a server import these modules, and starts it if it is new."""

    server_id: int
    profile: Profile
    modules: tuple[str, ...]


class Stop(NamedTuple):
    server_id: int
    reason: str


class Server(msgspec.Struct, eq=False):
    profile: Profile
    used_ms: float
    phase: Phase = Phase.STOPPED
    server_id: int = 0
    """The id of the server's current process."""
    modules: dict[str, None] = {}
    """The modules that the process has been asked for."""
    loading: tuple[str, ...] = ()
    """The modules of the server's latest `Load`."""
    wanted: dict[str, None] = {}
    """The modules that the process has yet to be asked for."""
    due_ms: float = 0.0
    """The time from which `wanted` does not wait for a free CPU."""
    refused: set[str] = set()
    size_bytes: int = 0
    started_ms: float = 0.0
    failures: int = 0
    """Processes in a row that have ended early."""
    paused_until_ms: float = 0.0


class JobImports(msgspec.Struct):
    by_code: dict[str, dict[str, None]] = {}
    barred: set[str] = set()


class Planner:
    def __init__(self, servers_max: int, idle_ms: float) -> None:
        self.servers_max = servers_max
        self.idle_ms = idle_ms
        self.effects: list[Load | Stop] = []
        self.servers: dict[Profile, Server] = {}
        self.jobs: dict[bytes, JobImports] = {}
        self._codes: dict[str, None] = {}
        """The names of code that has imported libraries, in any job."""
        self._unsafe: dict[tuple[Profile, str], int] = {}
        """By installation and module: the number of servers that the import has ended."""
        self._ids = itertools.count(1)

    # --- what workers import -----------------------------------------------------------------------------------------

    def learn(self, job_id: bytes, code: str, modules: Iterable[str]) -> bool:
        """Records that this code imports these modules when it starts. True if that is news."""
        known = self.jobs.setdefault(job_id, JobImports()).by_code
        if code not in known:
            _put(known, code, {}, CODES_MAX)
        _put(self._codes, code, None, CODES_MAX)
        before = len(known[code])
        _extend(known[code], modules)
        return len(known[code]) > before

    def bar(self, work: Work) -> None:
        self.jobs.setdefault(work.job_id, JobImports()).barred.add(work.code if work.is_actor else "")

    def is_barred(self, work: Work) -> bool:
        job = self.jobs.get(work.job_id)
        return job is not None and (work.code if work.is_actor else "") in job.barred

    def is_of_interest(self, work: Work) -> bool:
        """False if no server would fork its worker, whatever the profile."""
        return bool(work.named) or work.job_id in self.jobs or work.code in self._codes

    def want(self, profile: Profile, modules: Iterable[str], now_ms: float, at_once: bool = False) -> Server | None:
        """Notes modules for the profile's server to import."""
        server = self.servers.get(profile)
        if server is None:
            if len(self.servers) >= PROFILES_MAX and not self._forget_one():
                return None
            server = self.servers[profile] = Server(profile, now_ms)
        if not server.wanted:
            server.due_ms = now_ms + DEFER_MS
        new = [each for each in self._usable(profile, (*profile.named, *modules)) if each not in server.modules]
        _extend(server.wanted, new, PRELOAD_MAX - len(server.modules))
        server.used_ms = now_ms
        if at_once:
            server.due_ms = now_ms
            self._load(server, now_ms)
        return server

    def on_importer_gone(self, profile: Profile, work: Work, now_ms: float) -> None:
        """A worker with libraries has ended while its job runs, so another is likely to be needed."""
        if not self.is_barred(work):
            self.want(profile, self._needed(profile, work), now_ms, at_once=True)

    # --- workers that are needed -------------------------------------------------------------------------------------

    def would_serve(self, profile: Profile, work: Work, now_ms: float) -> bool:
        """Whether the work should get a preloaded worker rather than a fresh one."""
        server = self.servers.get(profile)
        if self.is_barred(work) or not self.is_of_interest(work) or (server and now_ms < server.paused_until_ms):
            return False
        if server is not None and server.phase is Phase.READY and server.modules:
            return True
        if (server is None or server.phase is Phase.STOPPED) and self._surplus(now_ms) is None:
            return False
        return self._may_wait(profile, work)

    def pending(self, profile: Profile) -> set[str]:
        """The large packages that the profile's server is importing, or is about to."""
        if (server := self.servers.get(profile)) is None:
            return set()
        return large_packages((*server.wanted, *(server.loading if server.phase is Phase.LOADING else ())))

    def keeps_spare(self, profile: Profile, work: Work) -> bool:
        server = self.servers.get(profile)
        return server is not None and server.phase is Phase.READY and not self.is_barred(work)

    def server_for(self, profile: Profile, work: Work, now_ms: float) -> int:
        """The server that forks a worker for work that `would_serve`, which starts if need be; 0 for none."""
        server = self.servers.get(profile)
        waits = self._may_wait(profile, work)
        if not waits and (server is None or server.phase is not Phase.READY):
            return 0
        modules = work.named if waits and not work.is_actor else self._needed(profile, work)
        server = self.want(profile, modules, now_ms, at_once=waits)
        return server.server_id if server is not None else 0

    # --- servers -----------------------------------------------------------------------------------------------------

    def on_loaded(self, server_id: int, skipped: Iterable[str], size_bytes: int, now_ms: float, bytes_max: int) -> None:
        """Records that a server has finished a `Load`. `bytes_max` limits the size of all servers together."""
        if (server := self._by_id(server_id)) is None or server.phase is not Phase.LOADING:
            return
        self._move(server, Phase.READY)
        self._refuse(server, skipped)
        server.size_bytes = size_bytes
        server.used_ms = now_ms
        if not server.modules:
            self._stop(server, "it could import nothing")
        elif size_bytes > bytes_max:
            self._stop(server, "it is larger than preload_memory_percent allows")
            self._pause(server, now_ms + PAUSE_MS.longest)
        while sum(each.size_bytes for each in self.running()) > bytes_max:
            oldest = min(self.running(), key=lambda each: each.used_ms)
            self._stop(oldest, "the library servers together are larger than preload_memory_percent allows")
            self._pause(oldest, now_ms + MEMORY_PAUSE_MS)

    def on_gone(self, server_id: int, unsafe: str, is_stale: bool, now_ms: float) -> None:
        """The process has ended. `unsafe`: because of this module's import. `is_stale`: its files have changed."""
        if (server := self._by_id(server_id)) is None:
            return
        self._refuse(server, [unsafe] if unsafe else [])
        modules = list(server.modules)
        self._reset(server)
        if is_stale:
            server.refused.clear()
            self._unsafe.clear()
        if unsafe:
            key = server.profile.installation, unsafe
            _put(self._unsafe, key, self._unsafe.get(key, 0) + 1, CODES_MAX)
        else:
            server.failures = 1 if server.started_ms + HEALTHY_MS <= now_ms else server.failures + 1
            if server.failures > 1:
                self._pause(server, now_ms + PAUSE_MS.pause(server.failures - 2))
        self.want(server.profile, modules, now_ms)

    def discard(self, server_id: int, reason: str, is_stale: bool, now_ms: float) -> None:
        """A worker has shown that this server is unusable."""
        if self._by_id(server_id) is not None:
            self.effects.append(Stop(server_id, reason))
            self.on_gone(server_id, "", is_stale, now_ms)

    def free_memory(self, now_ms: float) -> bool:
        """Stops all servers for a while. False if none was running."""
        running = self.running()
        for server in running:
            self._stop(server, "memory is short")
        for server in self.servers.values():
            self._pause(server, now_ms + MEMORY_PAUSE_MS)
        return bool(running)

    def advance(self, now_ms: float, has_free_cpu: bool) -> None:
        """Starts the imports that are due, and one more if a CPU is free."""
        for server in list(self.servers.values()):
            if has_free_cpu and server.due_ms > now_ms and self._load(server, now_ms):
                has_free_cpu = False
            elif server.due_ms <= now_ms:
                self._load(server, now_ms)

    def expire(self, in_use: Iterable[Profile], now_ms: float) -> None:
        """Stops idle servers. `in_use`: the profiles of live workers with libraries, which may need replacing."""
        kept = set(in_use)
        for server in self.servers.values():
            if server.profile in kept:
                server.used_ms = max(server.used_ms, now_ms - EVICT_AFTER_MS)
            elif server.used_ms + self.idle_ms + (LOADING_MS if server.phase is Phase.LOADING else 0) <= now_ms:
                server.wanted.clear()
                if server.phase is not Phase.STOPPED:
                    self._stop(server, "it is idle")
        if all(server.used_ms + self.idle_ms <= now_ms for server in self.servers.values()):
            self._unsafe.clear()

    def is_waiting_for_cpu(self, now_ms: float) -> bool:
        return any(x.wanted and x.due_ms > now_ms and x.phase is not Phase.LOADING for x in self.servers.values())

    def running(self) -> list[Server]:
        return [server for server in self.servers.values() if server.phase is not Phase.STOPPED]

    # --- internals ---------------------------------------------------------------------------------------------------

    def _may_wait(self, profile: Profile, work: Work) -> bool:
        needed = self._needed(profile, work) if work.is_actor or self._usable(profile, work.named) else []
        return bool(needed) and self.pending(profile) <= large_packages(needed)

    def _needed(self, profile: Profile, work: Work) -> list[str]:
        job = self.jobs.get(work.job_id)
        return self._usable(profile, (*work.named, *(job.by_code.get(work.code, ()) if job is not None else ())))

    def _usable(self, profile: Profile, modules: Iterable[str]) -> list[str]:
        refused = server.refused if (server := self.servers.get(profile)) is not None else ()
        allowed = [each for each in modules if each not in refused and package_of(each) not in UNSAFE]
        installation = profile.installation
        return [each for each in allowed if self._unsafe.get((installation, each), 0) < UNSAFE_TRIES]

    def _load(self, server: Server, now_ms: float) -> bool:
        if not server.wanted or server.phase is Phase.LOADING or now_ms < server.paused_until_ms:
            return False
        if server.phase is Phase.STOPPED:
            surplus = self._surplus(min(now_ms, server.due_ms))  # An old wish stops no server that was used since.
            if surplus is None:
                return False
            for other in surplus:
                self._stop(other, "another one is needed, and preload_servers_max is reached")
            server.server_id = next(self._ids)
            server.started_ms = now_ms
        self._move(server, Phase.LOADING)
        server.loading = tuple(server.wanted)
        self.effects.append(Load(server.server_id, server.profile, server.loading))
        server.modules |= server.wanted
        server.wanted = {}
        return True

    def _surplus(self, now_ms: float) -> list[Server] | None:
        """The servers to stop before another starts; None if none may start."""
        running = sorted(self.running(), key=lambda each: each.used_ms)
        surplus = running[: max(0, len(running) + 1 - self.servers_max)]
        is_busy = any(each.used_ms + EVICT_AFTER_MS > now_ms for each in surplus)
        return None if is_busy or not self.servers_max else surplus

    def _stop(self, server: Server, reason: str) -> None:
        self.effects.append(Stop(server.server_id, reason))
        self._reset(server)
        server.wanted = {}

    def _reset(self, server: Server) -> None:
        self._move(server, Phase.STOPPED)
        server.server_id = 0
        server.modules = {}
        server.size_bytes = 0

    def _by_id(self, server_id: int) -> Server | None:
        return next((server for server in self.running() if server.server_id == server_id), None)

    def _forget_one(self) -> bool:
        stopped = [server for server in self.servers.values() if server.phase is Phase.STOPPED]
        if stopped:
            del self.servers[min(stopped, key=lambda each: each.used_ms).profile]
        return bool(stopped)

    @staticmethod
    def _move(server: Server, phase: Phase) -> None:
        assert phase in TRANSITIONS[server.phase], (server.phase, phase)
        server.phase = phase

    @staticmethod
    def _pause(server: Server, until_ms: float) -> None:
        server.paused_until_ms = max(server.paused_until_ms, until_ms)

    @staticmethod
    def _refuse(server: Server, modules: Iterable[str]) -> None:
        for module in modules:
            server.refused.add(module)
            server.modules.pop(module, None)
            server.wanted.pop(module, None)


def _put[K, V](table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Makes this the newest entry, and drops the oldest beyond the limit."""
    table.pop(key, None)
    put_bounded(table, key, value, size_max)


def _extend(modules: dict[str, None], more: Iterable[str], size_max: int = PRELOAD_MAX) -> None:
    for module in more:
        if len(modules) < size_max:
            modules[module] = None


class IdleCpu:
    """Tells from the CPU times of a node's processes whether a library server's imports would slow them down. Counting
    the workers that run at one instant would not do: between short tasks they wait, and their driver is busy."""

    def __init__(self) -> None:
        self._used_s: Mapping[int, float] = {}
        self._sampled_ms = -inf

    def is_due(self, now_ms: float) -> bool:
        return now_ms - self._sampled_ms >= SAMPLE_MS

    def on_sample(self, used_s: Mapping[int, float], cpus: int, now_ms: float) -> bool:
        """Takes the CPU time of each process, by pid. Returns whether a CPU was free since a recent sample."""
        elapsed_ms = now_ms - self._sampled_ms
        busy_s = sum(max(0.0, seconds - self._used_s.get(pid, 0.0)) for pid, seconds in used_s.items())
        self._used_s = used_s
        self._sampled_ms = now_ms
        return elapsed_ms <= SAMPLE_AGE_MAX_MS and cpus - busy_s * 1000 / elapsed_ms >= FREE_CPUS_MIN
