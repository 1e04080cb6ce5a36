"""Starts and stops this node's actors for the GCS, and reports when they are ready or dead.

Role: shell, under the reactor's lock.

    StartActor ──► QUEUED ──granted──► WAITING ──served──► CREATING ──ready──► ALIVE
                     │ resources        │ a worker           │ constructor       │
                     └───────── stop, or the worker's death, in any state ───────┴──► reported (ActorDied), forgotten

An actor with a runtime environment is QUEUED during the package download, and CREATING while its worker applies it. If
its arguments need reconstruction, it returns from CREATING to QUEUED, since that may need its resources. Its worker
waits for the arguments and exits; only then are the resources requested again.

Rules: requests are keyed by actor and incarnation, so GCS retries are harmless. A request about an earlier incarnation
gets `ActorDied`. Resources are freed as soon as the worker is gone. The report waits up to `CAUSE_WAIT_MS` for the exit
status, longer if no restart is waiting. An actor's worker is never reused. A durable actor that does not start while a
saved state may exist is reported as a failed load, so that the state is never given up for that. The record of its
replicas decides this, since a worker that has crashed cannot.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Hashable
from functools import partial

import msgspec

from ftray.base.ids import group_among, short
from ftray.base.wire.durable_calls import ROLLBACK_FAILED
from ftray.base.wire.messages import ActorCreation, ActorReady, CreateActor, ExitWorker, StartActor, StopActor
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.history.events import clip
from ftray.gcs.state.commands import ActorAlive, ActorDied, ActorLoadFailed, ActorMoved, ActorUnplaced, DeathCauseRecord
from ftray.gcs.state.failures import CAUSE_CHARS_MAX, SICK_NODE
from ftray.gcs.state.submissions import SUPERVISOR
from ftray.gcs.state.tables import Result
from ftray.raylet.base.clients import Client, Clients, KillCause
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.preloading import Use
from ftray.raylet.leasing.task_lease import cpus_of
from ftray.raylet.leasing.worker_setup import WorkerSetups
from ftray.raylet.runtime_envs.environments import Environment, Environments
from ftray.raylet.scheduling.leases import DemandError
from ftray.raylet.workers.exit_records import ExitRecords
from ftray.raylet.workers.pool import Worker
from ftray.raylet.workers.processes import Processes
from ftray.runtime_env import SETUP

log = logging.getLogger("ftray.raylet")

CAUSE_WAIT_MS = 100
"""How long the death report of a restartable actor waits for the exit status."""
GONE_WAIT_MS = 2_000
"""How long the death report waits for an actor that is not restarted (its callers get the cause) or was being stopped
(the GCS needs certainty, not speed)."""
CONSTRUCTOR_WAIT_MS = 200
"""How long the constructor of an actor that is no longer needed may go on, so that its error is not cut off."""
RESTART_WAIT_MS = 30_000
"""How long an actor that is restarted by request may take to finish its running call."""


class Stage(enum.IntEnum):
    QUEUED = 1
    WAITING = 2
    CREATING = 3
    ALIVE = 4


class HostedActor:
    """One incarnation of an actor on this node."""

    __slots__ = (
        "actor_id", "class_name", "creation", "durable", "environment", "gpus", "incarnation", "job_id", "lease_id",
        "moving", "num_cpus", "owner", "resources", "restartable", "stage", "stopping", "token", "where", "worker_id",
        "has_alternative", "is_restart",
    )  # fmt: skip

    def __init__(self, message: StartActor, creation: bytes) -> None:
        self.actor_id = message.actor_id
        self.incarnation = message.incarnation
        self.job_id = message.job_id
        self.class_name = message.class_name
        self.owner = message.owner
        self.restartable = message.restartable
        self.resources = message.resources
        self.where = message.where
        self.has_alternative = message.has_alternative
        self.is_restart = message.is_restart
        self.creation = creation
        self.token = (message.actor_id, message.incarnation)
        self.stage = Stage.QUEUED
        self.durable = False
        self.lease_id = 0
        self.worker_id = b""
        self.num_cpus = cpus_of(message.resources)
        self.gpus: tuple[int, ...] = ()
        self.environment: Environment | None = None
        self.stopping = ""
        """Why the actor is being stopped, if it is."""
        self.moving = ""
        """Why the actor is moving to another node, if it is."""

    @property
    def is_supervisor(self) -> bool:
        return not self.owner and self.class_name == SUPERVISOR

    @property
    def outlives_drain(self) -> bool:
        """Whether it starts again elsewhere. Without restarts left, only an actor whose state is stored may."""
        return self.restartable or (self.durable and not self.owner) or self.is_supervisor


class Actors:
    def __init__(
        self,
        reactor: Reactor,
        status: NodeStatus,
        gcs: GcsClient,
        clients: Clients,
        processes: Processes,
        exits: ExitRecords,
        environments: Environments,
        setups: WorkerSetups,
        leases: Leases,
        read_has_state: Callable[[bytes, Callable[[bool], None]], None],
    ) -> None:
        self._reactor = reactor
        self._status = status
        self._gcs = gcs
        self._clients = clients
        self._processes = processes
        self._exits = exits
        self._environments = environments
        self._setups = setups
        self._leases = leases
        self._read_has_state = read_has_state
        self.hosted: dict[tuple[bytes, int], HostedActor] = {}
        self._incarnations: dict[bytes, dict[int, HostedActor]] = {}
        """The hosted actors, by actor id and incarnation."""
        self._in_worker: dict[bytes, HostedActor] = {}
        self._starting_over: dict[bytes, HostedActor] = {}
        """The actors that start over, by the id of the worker that must end first."""
        self._ending: dict[tuple[bytes, int], None] = {}
        """Incarnations whose worker is gone, until the GCS has acknowledged the report."""
        self._expected: set[tuple[bytes, int]] = set()

    def in_worker(self, worker_id: bytes) -> HostedActor | None:
        """The actor that this worker is or is becoming."""
        return self._in_worker.get(worker_id)

    def owner_of(self, worker_id: bytes) -> bytes | None:
        return actor.owner if (actor := self._in_worker.get(worker_id)) is not None else None

    def held(self) -> tuple[tuple[bytes, int], ...]:
        """The incarnations that the GCS must stop if it has given them up, and must not take for lost. It would
        otherwise record the wrong cause of death."""
        return (*self.hosted, *self._ending, *sorted(self._expected))

    # --- from the GCS ------------------------------------------------------------------------------------------------

    def expect(self, message: StartActor, creation: bytes) -> Callable[[], None]:
        """Returns what starts the actor once its job is known here, unless it is stopped before that."""
        token = (message.actor_id, message.incarnation)
        self._expected.add(token)

        def start() -> None:
            if token in self._expected:
                self._expected.remove(token)
                self.start(message, creation)

        return start

    def start(self, message: StartActor, creation: bytes) -> None:
        """The GCS has placed an actor here."""
        if self._status.ending_workers:
            return  # The GCS places it again when this node has left.
        token = (message.actor_id, message.incarnation)
        known = self.hosted.get(token)
        if known is not None:
            if known.stage is Stage.ALIVE:
                self._report_alive(known)  # the GCS retries because it missed the report
            return
        if token in self._ending:
            return
        actor = HostedActor(message, creation)
        for other in list(self._incarnations.get(message.actor_id, {}).values()):
            if other.incarnation > message.incarnation:  # The request is stale, or the heads' state is an old copy.
                self._report_unplaced(actor, "a later incarnation of the actor still runs on the node")
                return
            self._kill(other, "a later incarnation of the actor starts")
        environment, actor.durable = options_in(creation)
        if not environment:
            self._allocate(actor)
            return
        try:
            actor.environment = self._environments.hold(environment, actor.job_id)
        except ValueError as error:
            self._environment_failed(actor, str(error))
            return
        self._host(actor)  # the GCS may retry or stop it meanwhile

        def prepared(error: str) -> None:
            if self.hosted.get(token) is not actor:
                return
            if error:
                self._environment_failed(actor, error)
                self._forget(actor)
            else:
                self._allocate(actor)

        self._environments.prepare(actor.environment, environment, prepared)

    def _allocate(self, actor: HostedActor) -> None:
        scheduler = self._leases.scheduler
        try:
            scheduler.allocate_dedicated(actor.token, actor.resources)
        except DemandError as error:
            self._forget(actor)
            self._report_unplaced(actor, str(error))
            return
        self._host(actor)
        self._leases.dispatch_soon()

    def stop(self, message: StopActor) -> None:
        """Stops an incarnation and reports its death, even if it never ran here."""
        self._expected.discard((message.actor_id, message.incarnation))
        actor = self.hosted.get((message.actor_id, message.incarnation))
        if actor is None:
            self._report_died(message.actor_id, message.incarnation, self._cause("", message.reason))
            return
        client = self._clients.by_id.get(actor.worker_id)
        if actor.stage is Stage.ALIVE and message.graceful and client is not None:
            if not actor.stopping:
                actor.stopping = message.reason or "it is no longer needed"
                client.link.send(ExitWorker(actor.stopping, moves=message.restarts))
                if message.restarts:
                    self._reactor.call_later(RESTART_WAIT_MS, partial(self._kill_if_hosted, actor))
            return
        if actor.stage is Stage.CREATING and message.graceful and not (message.restarts or actor.durable):
            actor.stopping = message.reason or "it is no longer needed"
            self._reactor.call_later(CONSTRUCTOR_WAIT_MS, partial(self._kill_if_hosted, actor))
            return
        ends_objects = message.killed and not (actor.durable and message.restarts)
        self._kill(actor, message.reason or "it was stopped", KillCause.USER if ends_objects else KillCause.ROUTINE)

    def on_fenced(self, reason: str) -> None:
        """Gives up the incarnations that have no worker yet: the GCS has ended them with this node."""
        self._expected.clear()
        for actor in [each for each in self.hosted.values() if not each.worker_id]:
            self._kill(actor, reason)

    def _kill_if_hosted(self, actor: HostedActor) -> None:
        if self.hosted.get(actor.token) is actor:
            self._kill(actor, actor.stopping)

    def begin_move(self, token: Hashable, reason: str) -> Client | None:
        """Marks an actor of a draining node for the GCS to move. Returns its worker, which the caller must end."""
        actor = self._of_token(token)
        if actor is None:
            return None
        client = self._clients.by_id.get(actor.worker_id)
        if client is None:  # not started yet
            self._leases.pool.cancel(actor.token)
            self._forget(actor)
            self._report_unplaced(actor, reason)
        else:
            actor.moving = reason
        return client

    def _kill(self, actor: HostedActor, reason: str, cause: KillCause = KillCause.ROUTINE) -> None:
        actor.stopping = reason
        if actor.worker_id:
            self._leases.pool.retire(actor.worker_id)
            if self._processes.kill(actor.worker_id, reason, cause):
                return  # the death is reported after the exit
        self._leases.pool.cancel(actor.token)
        self._report_died(*actor.token, self._cause(actor.class_name, reason))
        self._forget(actor)

    # --- resources, worker, constructor ------------------------------------------------------------------------------

    def on_granted(self, token: Hashable, lease_id: int, gpus: tuple[int, ...]) -> None:
        """The scheduler has allocated the actor's resources."""
        actor = self._of_token(token)
        if actor is None:
            self._leases.scheduler.end_lease(lease_id)
            return
        actor.lease_id = lease_id
        actor.stage = Stage.WAITING
        actor.gpus = gpus
        self._leases.request_worker(token, lease_id, self._use_of(actor), gpus)

    def _use_of(self, actor: HostedActor) -> Use:
        has_devices = self._leases.has_devices(actor.lease_id, actor.gpus)
        return Use(actor.job_id, actor.class_name, True, actor.environment, actor.num_cpus, has_devices)

    def on_worker_not_started(self, token: Hashable, error: str) -> None:
        """The interpreter of the actor's environment cannot run a worker."""
        actor = self._of_token(token)
        self._leases.pool.cancel(token)
        if actor is not None:
            self._environment_failed(actor, error)
            self._forget(actor)

    def on_no_workers(self, token: Hashable, error: str, is_hopeless: bool) -> None:
        """This node cannot start the worker that an actor waits for."""
        actor = self._of_token(token)
        if actor is None or not (actor.has_alternative or is_hopeless):
            return
        self._leases.pool.cancel(token)
        error = self._setups.blame(error)
        if actor.has_alternative:
            self._give_back(actor, error)
        else:
            self._report_not_started(actor, self._cause(actor.class_name, error), may_restart=True)
        self._forget(actor)

    def revoke_lease(self, lease_id: int, reason: str) -> None:
        """Kills the actor whose lease was revoked. It restarts if its options allow."""
        for actor in list(self.hosted.values()):
            if actor.lease_id == lease_id:
                self._kill(actor, reason)

    def on_infeasible(self, token: Hashable, missing: str) -> None:
        """The actor can never fit on this node: the GCS must choose another."""
        actor = self._of_token(token)
        if actor is not None:
            self._forget(actor)
            self._report_unplaced(actor, missing)

    def queued(self) -> list[HostedActor]:
        """The actors that wait for resources."""
        return [each for each in self.hosted.values() if each.stage is Stage.QUEUED and each.resources]

    def give_back_queued(self, reason: str) -> None:
        """Has the GCS choose again for the actors that wait for resources and could run elsewhere."""
        for actor in self.queued():
            if group_among(actor.resources) is None and (actor.where is None or not actor.where.node):
                self._forget(actor)
                self._report_unplaced(actor, reason)

    def on_worker_found(self, token: Hashable, worker: Worker, client: Client) -> None:
        """The pool has provided a worker."""
        actor = self._of_token(token)
        if actor is None:
            self._leases.release_worker(worker.worker_id)
            return
        retry = partial(self.on_granted, token, actor.lease_id, actor.gpus)
        if not self._leases.devices.admit(actor.lease_id, client, (), retry):
            return
        actor.worker_id = worker.worker_id
        actor.stage = Stage.CREATING
        self._in_worker[worker.worker_id] = actor
        environment = actor.environment
        if self._leases.assign(worker, client, actor.lease_id, self._use_of(actor), actor.gpus):
            assert environment is not None
            self._setups.begin(client, environment, lambda error: self._on_setup_done(actor, client, error))
        else:
            self._create(actor, client)

    def _create(self, actor: HostedActor, client: Client) -> None:
        may_wait = self._leases.preloading.may_wait(client.worker_id)
        scoreboard = self._processes.scoreboard_of(client.worker_id) if actor.restartable else None
        if scoreboard is not None:
            self._exits.expect_marks(client.worker_id, scoreboard)
        has_scoreboard = scoreboard is not None
        create = CreateActor(*actor.token, actor.job_id, actor.owner, may_wait, has_scoreboard, actor.is_restart)
        client.link.send(create, actor.creation)

    def _on_setup_done(self, actor: HostedActor, client: Client, error: str) -> None:
        """The worker has applied the environment, or failed to (and is killed)."""
        if self.hosted.get(actor.token) is not actor:
            return
        if error:
            self._environment_failed(actor, error, client)
            self._forget(actor, with_lease=False)
        else:
            self._create(actor, client)

    def _environment_failed(self, actor: HostedActor, error: str, client: Client | None = None) -> None:
        blamed = self._setups.blame(error)
        if blamed and actor.has_alternative:
            self._give_back(actor, blamed)
        else:
            self._report_not_started(actor, self._cause(SETUP, blamed or error, client), may_restart=False)

    def _give_back(self, actor: HostedActor, error: str) -> None:
        """Has the GCS choose another node than this sick one. That costs no restart."""
        self._report_unplaced(actor, f"{SICK_NODE} {clip(error, CAUSE_CHARS_MAX)}")

    def on_ready(self, client: Client, message: ActorReady, payload: bytes) -> None:
        """The constructor has returned or raised."""
        actor = self._in_worker.get(client.worker_id)
        if actor is None or actor.token != (message.actor_id, message.incarnation):
            log.warning("worker %s reports readiness for an actor that it does not host", short(client.worker_id))
            return
        if actor.stage is not Stage.CREATING:
            return
        if actor.stopping and (message.ok or message.waits):
            self._kill(actor, actor.stopping)
            return
        if message.waits:
            self._leases.devices.release(client.pid)  # The constructor has not run, and its arguments may need them.
            self.start_over(actor, client)
            return
        actor.creation = b""
        if message.ok:
            actor.stage = Stage.ALIVE
            self._report_alive(actor)
            return
        cause = self._cause(actor.class_name, payload.decode("utf-8", "replace"), client)
        if message.stateless:
            self._report_died(*actor.token, cause, may_restart=False)
        else:
            self._report_not_started(actor, cause, may_restart=False)
        self._leases.pool.retire(client.worker_id)  # it exits by itself, which ends its lease
        self._forget(actor, with_lease=False)

    def start_over(self, actor: HostedActor, client: Client) -> None:
        """Takes a CREATING actor from its worker, and queues it again when that has ended."""
        self._starting_over[client.worker_id] = self._in_worker.pop(client.worker_id)
        self._leases.pool.retire(client.worker_id)
        self._leases.scheduler.end_lease(actor.lease_id)
        self._leases.dispatch_soon()
        actor.stage = Stage.QUEUED
        actor.worker_id = b""
        actor.gpus = ()
        actor.lease_id = client.lease_id = 0

    def on_worker_gone(self, client: Client) -> int:
        """Ends the actor, if any, of a disconnected worker. Returns the longest wait for its exit status, in ms."""
        if (waiting := self._starting_over.pop(client.worker_id, None)) is not None:
            self._allocate(waiting)
        actor = self._in_worker.pop(client.worker_id, None)
        if actor is None:
            return CAUSE_WAIT_MS
        self._forget(actor)
        self._ending[actor.token] = None
        if actor.moving and (client.exit_reason in (None, actor.moving) or client.exit_code):  # else it exited itself
            self._report_moved(actor, client)
            return CAUSE_WAIT_MS
        code = client.exit_code
        ends_with_node = self._status.ending_workers and actor.restartable
        exited = client.exit_reason is not None and not actor.stopping and not code and not ends_with_node
        wait_ms = CAUSE_WAIT_MS if actor.restartable and not actor.stopping else GONE_WAIT_MS

        def report(record: DeathCauseRecord | None) -> None:
            cause = record or DeathCauseRecord(self._gcs.node_id.hex(), client.pid)
            cause = msgspec.structs.replace(cause, what=cause.what or actor.class_name)
            if code and cause.exit_code is None and cause.signal is None:
                cause = msgspec.structs.replace(cause, exit_code=code)
            if actor.stage is not Stage.ALIVE:
                self._report_not_started(actor, cause, may_restart=not exited)
            elif actor.durable and client.exit_reason and client.exit_reason.startswith(ROLLBACK_FAILED):
                self._report_failed_load(actor, msgspec.structs.replace(cause, reason=client.exit_reason))
            else:
                self._report_died(*actor.token, cause, may_restart=not exited)

        self._exits.wait(client.worker_id, wait_ms, report)
        return wait_ms

    def _of_token(self, token: Hashable) -> HostedActor | None:
        return self.hosted.get(token) if isinstance(token, tuple) else None

    def _host(self, actor: HostedActor) -> None:
        self.hosted[actor.token] = actor
        self._incarnations.setdefault(actor.actor_id, {})[actor.incarnation] = actor

    def _forget(self, actor: HostedActor, with_lease: bool = True) -> None:
        if self.hosted.pop(actor.token, None) is not None:
            incarnations = self._incarnations[actor.actor_id]
            del incarnations[actor.incarnation]
            if not incarnations:
                del self._incarnations[actor.actor_id]
        if actor.environment is not None:
            self._environments.drop(actor.environment)
            actor.environment = None
        if self._in_worker.get(actor.worker_id) is actor:
            del self._in_worker[actor.worker_id]
        for worker_id in [x for x, each in self._starting_over.items() if each is actor]:
            del self._starting_over[worker_id]
            self._processes.kill(worker_id, "the actor no longer starts on this node")
        if with_lease:
            scheduler = self._leases.scheduler
            lease_id = scheduler.cancel_dedicated(actor.token)
            if lease_id is not None:
                scheduler.end_lease(lease_id)
        self._leases.dispatch_soon()

    # --- to the GCS --------------------------------------------------------------------------------------------------

    def _cause(self, what: str, reason: str, worker: Client | None = None) -> DeathCauseRecord:
        pid, worker_id = (worker.pid, worker.worker_id.hex()) if worker is not None else (0, "")
        return DeathCauseRecord(self._gcs.node_id.hex(), pid, worker_id, what=what, reason=reason)

    def _report_alive(self, actor: HostedActor) -> None:
        client = self._clients.by_id.get(actor.worker_id)
        if client is None:
            return  # already dead; that report follows

        def on_result(result: Result) -> None:
            if not result.ok and actor.token in self.hosted and not self._status.stopping:
                self._kill(actor, f"the GCS rejected this incarnation of the actor ({result.message or result.code})")

        alive = ActorAlive(*actor.token, client.worker_id, client.endpoint, self._gcs.node_id, client.pid)
        self._gcs.command(alive, on_result)

    def _report_end(self, token: tuple[bytes, int], command: ActorDied | ActorLoadFailed | ActorMoved) -> None:
        def on_result(result: Result) -> None:  # A refusal means that the GCS has newer information.
            self._ending.pop(token, None)

        self._gcs.command(command, on_result)

    def _report_died(
        self, actor_id: bytes, incarnation: int, cause: DeathCauseRecord, may_restart: bool = True
    ) -> None:
        self._report_end((actor_id, incarnation), ActorDied(actor_id, incarnation, cause, may_restart))

    def _report_failed_load(self, actor: HostedActor, cause: DeathCauseRecord) -> None:
        cause = msgspec.structs.replace(cause, reason=clip(cause.reason, CAUSE_CHARS_MAX))  # with a traceback's end
        self._report_end(actor.token, ActorLoadFailed(*actor.token, cause))

    def _report_not_started(self, actor: HostedActor, cause: DeathCauseRecord, may_restart: bool) -> None:
        def on_known(has_state: bool) -> None:
            if has_state:
                self._report_failed_load(actor, cause)
            else:
                self._report_died(*actor.token, cause, may_restart)

        if actor.durable and not actor.stopping:
            self._ending[actor.token] = None
            self._read_has_state(actor.actor_id, on_known)
        else:
            self._report_died(*actor.token, cause, may_restart)

    def _report_moved(self, actor: HostedActor, client: Client) -> None:
        cause = self._cause(actor.class_name, actor.moving, client)
        if actor.owner or actor.outlives_drain:
            self._report_end(actor.token, ActorMoved(*actor.token, cause))
        else:  # The GCS restarts any detached actor after `ActorMoved`.
            self._report_died(*actor.token, cause)

    def _report_unplaced(self, actor: HostedActor, reason: str) -> None:
        self._gcs.command(ActorUnplaced(*actor.token, self._gcs.node_id, reason), lambda result: None)


def options_in(creation: bytes) -> tuple[str, bool]:
    """The `environment` and `durable` of a creation spec. Only the worker interprets the rest."""
    try:
        spec = msgspec.msgpack.decode(creation, type=ActorCreation)
    except msgspec.MsgspecError:
        return "", False  # the worker will report the error
    return spec.environment, spec.durable
