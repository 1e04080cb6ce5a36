"""Learns which libraries workers import, and has library servers fork later workers (`preload/planner.py`).

Role: shell, under the reactor's lock. In a cluster, what a job imports is also written to the GCS, so a node on which
the job is new knows it from the start. Nothing waits for that.
"""

from __future__ import annotations

import contextlib
import logging
import os
from functools import partial
from typing import NamedTuple, cast

import msgspec

from ftray.base import system
from ftray.base.ids import content_hash
from ftray.base.preload.libraries import is_installed, library_of
from ftray.base.preload.planner import SAMPLE_MS, IdleCpu, Load, Planner, Profile, Work
from ftray.base.wire.lease_messages import LibrariesImported
from ftray.base.wire.messages import WorkerAssigned
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.base.wire.text import is_text
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.namespaces import SHARED_IMPORTS
from ftray.gcs.state.tables import KvRecord, Record, Table, kv_key
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.memory.usage import cpu_seconds, process_bytes
from ftray.raylet.runtime_envs.environments import Environment
from ftray.raylet.session.machine import memory_groups, memory_readings
from ftray.raylet.workers import fork_messages
from ftray.raylet.workers.pool import Libraries, Request, State, WorkerPool
from ftray.raylet.workers.processes import Process, Processes
from ftray.runtime_env import PRELOAD_MAX, PRELOAD_VARIABLE, is_module_name

log = logging.getLogger("ftray.raylet")

SHARED_MAX = 100
"""The most entries that a node writes for one job."""
SPARES_MAX = 4
PROFILE_BYTES_MAX = 64_000
"""Workers with more in their variables and paths are not preloaded, since a request would not fit in a message."""


class SharedImports(msgspec.Struct, array_like=True):
    code: str
    modules: tuple[str, ...]


class Use(NamedTuple):
    """What a worker is leased for."""

    job_id: bytes
    code: str
    is_actor: bool
    environment: Environment | None
    num_cpus: float
    has_devices: bool

    @property
    def work(self) -> Work:
        named = self.environment.env.get("preload", ()) if self.environment is not None else ()
        return Work(self.job_id, self.code, self.is_actor, tuple(named))


class Preloading:
    def __init__(
        self, reactor: Reactor, info: NodeInfo, gcs: GcsClient, clients: Clients, processes: Processes, pool: WorkerPool
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._gcs = gcs
        self._clients = clients
        self._processes = processes
        self._pool = pool
        self._planner = Planner(0, 0)
        self.uses: dict[bytes, Use] = {}
        """The latest of each worker."""
        self.pids: dict[int, int] = {}
        """The process ids of the library servers that have imported something, by server id."""
        self._importers: dict[bytes, Profile] = {}
        """The live workers that have imported libraries, or were forked with them."""
        self._importing: set[bytes] = set()
        """Workers in the middle of an import, which a library server's would slow down."""
        self._shared: dict[bytes, int] = {}
        self._recent: dict[tuple[bytes, str], tuple[Use, Profile]] = {}
        """By the pool's key, the newest last: the kinds of workers that get a spare."""
        self.on_spares_changed: Event[[]] = Event()
        self._idle_cpu = IdleCpu()
        self._poll = Alarm(reactor, self._advance)

    @property
    def _is_on(self) -> bool:
        config = self._reactor.config  # A node adopts the cluster's when it joins.
        self._planner.servers_max = config.preload_servers_max
        self._planner.idle_ms = config.preload_idle_ms
        return bool(config.preload_libraries) and system.owns_interpreter

    # --- workers that are needed -------------------------------------------------------------------------------------

    def choose(self, use: Use) -> tuple[Use | None, bool]:
        """The values of `preload` and `barred` for the pool's request."""
        work = use.work
        if not self._planner.is_of_interest(work) or not self._is_on or (profile := self._profile(use)) is None:
            return None, False
        is_served = self._planner.would_serve(profile, work, self._reactor.now_ms())
        return use if is_served else None, self._planner.is_barred(work)

    def server_for(self, use: object) -> int:
        """The library server for a request's `preload`; 0 for none."""
        if not isinstance(use, Use) or (profile := self._profile(use)) is None:
            return 0
        server_id = self._planner.server_for(profile, use.work, self._reactor.now_ms())
        self._run_effects()
        return server_id

    def may_wait(self, worker_id: bytes) -> bool:
        """Whether this worker's actor could have had a server's libraries, had its imports been known. A worker that
        was requested from a server never qualifies, so an actor moves only once."""
        use = self.uses.get(worker_id)
        worker = self._pool.workers.get(worker_id)
        if not self._planner.servers or use is None or worker is None or worker.libraries is not Libraries.NONE:
            return False
        return use.job_id in self._planner.jobs and self._profile(use) in self._planner.servers

    def load_named(self, use: Use) -> None:
        """Starts to import what the environment names."""
        if use.work.named and self._is_on and (profile := self._profile(use)) is not None:
            self._planner.want(profile, use.work.named, self._reactor.now_ms(), at_once=True)
            self._run_effects()

    # --- what workers report -----------------------------------------------------------------------------------------

    def on_imported(self, client: Client, message: LibrariesImported) -> None:
        use = self.uses.get(client.worker_id)
        if use is None or not self._is_on:
            return
        if message.is_stale:
            self.on_stale(client)
        elif message.problem:
            self.bar(client, message.problem)
        if self._planner.is_barred(use.work) or (profile := self._profile(use)) is None:
            self._importing.discard(client.worker_id)
            return
        modules = _known(message.modules)
        self._pool.imported(client.worker_id)
        self._importers[client.worker_id] = profile
        (self._importing.discard if message.done else self._importing.add)(client.worker_id)
        if (worker := self._pool.workers.get(client.worker_id)) is not None:
            self._recent.pop((use.job_id, worker.environment), None)
            self._recent[use.job_id, worker.environment] = use, profile
        if self._planner.learn(use.job_id, use.code, () if message.in_method else modules):
            self._share(use)
        self._planner.want(profile, modules, self._reactor.now_ms())
        self._advance()

    def on_needed(self, client: Client, packages: tuple[str, ...]) -> bool:
        """The worker's actor imports these packages when it starts. True if it should wait for a preloaded worker."""
        if (use := self.uses.get(client.worker_id)) is None:
            return False
        self._planner.learn(use.job_id, use.code, _known(packages))
        return self.choose(use)[0] is not None

    def bar(self, client: Client, problem: str) -> None:
        """The worker's code gets no more preloaded workers in its job."""
        use = self.uses.get(client.worker_id)
        if use is None or self._planner.is_barred(use.work):
            return
        who = f"actors of {use.code}" if use.is_actor else f"the tasks of job {use.job_id.hex()}"
        log.info("%s get no preloaded workers: %.500s", who, problem)
        self._planner.bar(use.work)
        waiting = [x for x in self._pool.waiting() if (x.job_id, x.dedicated) == (use.job_id, use.is_actor)]
        self._pool.stop_preloading([request.token for request in waiting], barred=True)
        self._run_effects()

    def on_stale(self, client: Client) -> None:
        """The worker's libraries have changed on disk."""
        if (process := self._processes.by_id.get(client.worker_id)) is not None:
            self._planner.discard(process.server_id, "its libraries have changed on disk", True, self._reactor.now_ms())
            self._advance()

    def on_worker_gone(self, worker_id: bytes) -> None:
        self._importing.discard(worker_id)
        use = self.uses.pop(worker_id, None)
        profile = self._importers.pop(worker_id, None)
        if use is not None and profile is not None and self._is_running(use.job_id):
            self._planner.on_importer_gone(profile, use.work, self._reactor.now_ms())
            self._run_effects()

    # --- other nodes -------------------------------------------------------------------------------------------------

    def _share(self, use: Use) -> None:
        count = self._shared.get(use.job_id, 0)
        if self._info.address and count < SHARED_MAX:
            self._shared[use.job_id] = count + 1
            modules = tuple(self._planner.jobs[use.job_id].by_code[use.code])
            key = content_hash(use.code.encode())
            value = msgspec.msgpack.encode(SharedImports(use.code, modules))
            self._gcs.command(JobKvPut(use.job_id, SHARED_IMPORTS, use.job_id + key, value, True), lambda result: None)

    def on_remote_job(self, job_id: bytes) -> None:
        if self._is_on:
            learn = partial(self._learn_shared, job_id)
            prefix = kv_key(SHARED_IMPORTS, job_id)
            self._gcs.read_all(Table.KV, learn, lambda code, text: None, cached=True, prefix=prefix)

    def _learn_shared(self, job_id: bytes, records: dict[bytes, Record]) -> None:
        for record in records.values():
            if isinstance(record, KvRecord):
                with contextlib.suppress(ValueError):  # Any client of the GCS can write there.
                    shared = msgspec.msgpack.decode(record.value, type=SharedImports)
                    self._planner.learn(job_id, shared.code, _known(shared.modules))

    # --- library servers ---------------------------------------------------------------------------------------------

    def on_report(self, report: fork_messages.Loaded | fork_messages.ServerGone) -> None:
        now_ms = self._reactor.now_ms()
        if isinstance(report, fork_messages.Loaded):
            self.pids[report.server_id] = report.pid
            size_bytes = limit_bytes = 0
            with contextlib.suppress(OSError):  # out of descriptors
                size_bytes = process_bytes(report.pid)
                limit_bytes = self._limit_bytes()
            log.info("library server %d (pid %d) is ready, with %d MB", report.server_id, report.pid, size_bytes >> 20)
            for module, error in report.skipped.items():
                log.info("%s is not preloaded: %s", module, error)
            self._planner.on_loaded(report.server_id, report.skipped, size_bytes, now_ms, limit_bytes)
        else:
            self.pids.pop(report.server_id, None)
            log.info("library server %d has ended: %s", report.server_id, report.reason)
            self._planner.on_gone(report.server_id, report.unsafe, report.is_stale, now_ms)
        for worker in [x for x in self._pool.workers.values() if x.is_spare and x.state is State.IDLE]:
            process = self._processes.by_id.get(worker.worker_id)
            if process is not None and process.server_id == report.server_id:
                self._pool.retire(worker.worker_id)
                self._processes.kill(worker.worker_id, "its library server has changed")
        self._advance()

    def on_process_exit(self, process: Process) -> None:
        worker = self._pool.workers.get(process.worker_id)
        is_new = worker is not None and worker.state is State.STARTING
        if worker is not None and is_new and process.server_id and self._is_running(worker.job_id):
            self._planner.discard(process.server_id, "its worker did not start", False, self._reactor.now_ms())
            self._advance()

    def on_job_ended(self, job_id: bytes) -> None:
        self._run_effects()

    def on_fork_server_restarted(self) -> None:
        for server in self._planner.running():
            self._processes.forker.send(fork_messages.StopServer(server.server_id))  # Its request may be queued.
            self.on_report(fork_messages.ServerGone(server.server_id, "the fork server has died"))

    def free_memory(self) -> bool:
        """Stops the library servers. False if there was none."""
        freed = self._planner.free_memory(self._reactor.now_ms())
        self._run_effects()
        return freed

    def tidy(self) -> None:
        planner = self._planner
        if planner.servers:
            planner.expire(self._importers.values(), self._reactor.now_ms())
            self._advance()
        if planner.jobs:
            hosted = {use.job_id for use in self.uses.values()}  # Detached actors outlive their job.
            for job_id in [x for x in planner.jobs if x not in hosted and not self._is_running(x)]:
                del planner.jobs[job_id]
                self._shared.pop(job_id, None)

    def _is_running(self, job_id: bytes) -> bool:
        return (job := self._clients.jobs.get(job_id)) is not None and not job.ended

    def _advance(self) -> None:
        planner = self._planner
        now_ms = self._reactor.now_ms()
        is_quiet = not self._importing and not self._pool.requests
        planner.advance(now_ms, planner.is_waiting_for_cpu(now_ms) and is_quiet and self._has_free_cpu(now_ms))
        self._run_effects()
        if planner.is_waiting_for_cpu(now_ms):
            self._poll.set(SAMPLE_MS)

    def _run_effects(self) -> None:
        effects, self._planner.effects = self._planner.effects, []
        for effect in effects:
            if isinstance(effect, Load):
                log.info("library server %d imports %s", effect.server_id, ", ".join(effect.modules))
                self._processes.forker.send(fork_messages.Load(effect.server_id, effect.modules, *effect.profile))
                waiting = [each for each in self._pool.waiting() if isinstance(each.preload, Use)]
                self._pool.stop_preloading([x.token for x in waiting if self.choose(cast(Use, x.preload))[0] is None])
            else:
                log.info("stopping library server %d: %s", *effect)
                self._processes.forker.send(fork_messages.StopServer(effect.server_id))
        if self._recent or self._pool.spares:
            self._choose_spares()

    def _choose_spares(self) -> None:
        recent = [(key, each) for key, each in self._recent.items() if self._is_running(key[0])]
        self._recent = dict(recent[-SPARES_MAX:])
        spares = {
            key: _request_for_spare(*key, use, profile)
            for key, (use, profile) in self._recent.items()
            if self._reactor.config.idle_workers_extra and self._planner.keeps_spare(profile, use.work)
        }
        before, self._pool.spares = self._pool.spares, spares
        if spares.keys() - before.keys():
            self.on_spares_changed.emit()

    # --- the machine -------------------------------------------------------------------------------------------------

    def _profile(self, use: Use) -> Profile | None:
        """None for work that is never preloaded. Devices give each worker variables of its own, and a setup hook is
        user code that runs before the work can be checked."""
        environment = use.environment
        job = self._clients.jobs.get(use.job_id)
        if use.has_devices:
            return None
        assigned = WorkerAssigned(b"", cwd=job.cwd if job is not None else "", num_cpus=max(1, int(use.num_cpus)))
        if self._info.gpus.ids:
            assigned.gpu_variables = self._info.gpus.shown(())[0]
        if environment is not None:
            env = environment.env
            if env.env_vars().get(PRELOAD_VARIABLE) == "0" or env.get("worker_process_setup_hook"):
                return None
            if environment.plan.command:
                return None
            assigned.environment = environment.resolved
        python = environment.python if environment is not None else ""
        hash_seed = environment.hash_seed if environment is not None else None
        paths = tuple(filter(is_installed, job.sys_path)) if job is not None else ()
        profile = Profile(python, paths, fork_messages.encode(assigned), use.work.named, hash_seed)
        return profile if is_text(python) and len(fork_messages.encode(profile)) <= PROFILE_BYTES_MAX else None

    def _limit_bytes(self) -> int:
        config = self._reactor.config
        limits = [usage.limit_bytes for usage in memory_readings(memory_groups())]
        return int(min(filter(None, [*limits, config.memory_limit_bytes])) * config.preload_memory_percent / 100)

    def _has_free_cpu(self, now_ms: float) -> bool:
        """Whether this node's workers and drivers have left a CPU unused since the last poll."""
        if not self._idle_cpu.is_due(now_ms):
            return False
        try:
            used_s = {each.pid: cpu_seconds(each.pid, waited_for=False) for each in self._clients.by_id.values()}
        except OSError:  # out of descriptors
            return False
        return self._idle_cpu.on_sample(used_s, len(os.sched_getaffinity(0)), now_ms)


def _request_for_spare(job_id: bytes, environment: str, use: Use, profile: Profile) -> Request:
    preload = use._replace(code="", is_actor=False)
    return Request(None, job_id, False, environment, (), profile.python, preload, hash_seed=profile.hash_seed)


def _known(modules: tuple[str, ...]) -> list[str]:
    return [name for name in modules[:PRELOAD_MAX] if is_module_name(name) and library_of(name) is not None]
