"""The raylet: builds this node's components, and connects them to messages and to each other's events.

Role: wiring, and the procedures that span components: a client's death, a node's death, and fencing. A component takes
the lower ones that it uses. It reaches higher ones through events, and through callbacks that it gets at construction.
Handlers and subscribers run under the reactor's lock, in the order given here. The raylet imports no feature: one
registers its own messages and subscribes to events, and the raylet asks it only what `RayletFeatures` declares.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Protocol

from ftray.base.ids import lease_base
from ftray.base.wire import messages as m
from ftray.base.wire import node_messages as n
from ftray.base.wire.fence_messages import FenceLease, LeaseSettled
from ftray.base.wire.group_messages import GroupMessage
from ftray.base.wire.handover import Handover
from ftray.base.wire.handshake import ROLE_CLIENT, ROLE_RAYLET, ROLE_TOOL, ROLE_TRANSFER
from ftray.base.wire.head_messages import GcsLoads
from ftray.base.wire.lease_messages import LibrariesImported, PreloadMismatch
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.reactor import Handler, Link, Reactor
from ftray.base.wire.store_messages import (
    CountNodes,
    KeepCopies,
    MoveResult,
    PrefetchObjects,
    ReadSlices,
    ReplicateObjects,
    ResultsAbandoned,
    TasksThrottled,
)
from ftray.base.wire.wait_messages import CheckForDeadlock, ExplainWaits
from ftray.base.wire.wait_queries import FactsWanted
from ftray.gcs.client import GcsClient
from ftray.gcs.state.tables import NodeRecord
from ftray.raylet.admin.job_file_handover import FileHandover
from ftray.raylet.admin.job_logs import JobLogQueries
from ftray.raylet.admin.last_output import LastOutput
from ftray.raylet.admin.metrics import NodeMetrics
from ftray.raylet.admin.node_calls import NodeCalls, QueryRelay
from ftray.raylet.admin.notices import DriverNotices
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.admin.task_queries import TaskQueries
from ftray.raylet.admin.timeline import Timeline
from ftray.raylet.admin.usage_queries import UsageQueries
from ftray.raylet.admin.utilization import Utilization
from ftray.raylet.admin.wait_facts import gather_facts
from ftray.raylet.admin.wait_surveys import WaitSurveys
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.history import HistoryWriter
from ftray.raylet.base.job_costs import JobCosts
from ftray.raylet.base.logs import LogHub
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.query_server import Query, QueryServer
from ftray.raylet.base.services import Services
from ftray.raylet.base.successors import Successors
from ftray.raylet.base.traces import Traces
from ftray.raylet.base.viewer_masks import ViewerMasks
from ftray.raylet.base.worker_queries import WorkerQueries
from ftray.raylet.cluster.client_server import ClientServer
from ftray.raylet.cluster.far_nodes import FarNodes
from ftray.raylet.cluster.garbage import GarbageRequests
from ftray.raylet.cluster.jobs import Jobs
from ftray.raylet.cluster.load_reports import LoadReports
from ftray.raylet.cluster.outlook import Outlook
from ftray.raylet.cluster.peer_server import PeerServer
from ftray.raylet.cluster.peers import Peer, PeerNodes
from ftray.raylet.cluster.quarantine import Cause, Quarantine
from ftray.raylet.cluster.relay import ClientRelay
from ftray.raylet.drain.draining import Drainable, NodeControl, NodeDrain
from ftray.raylet.drain.object_migration import ObjectMigration
from ftray.raylet.drain.usage_reports import UsageReports
from ftray.raylet.drain.worker_eviction import WorkerEviction
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.dispatcher import Dispatcher
from ftray.raylet.leasing.fences import LeaseFences
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.leasing.preloading import Preloading
from ftray.raylet.leasing.worker_setup import WorkerSetups
from ftray.raylet.leasing.worker_supervisor import WorkerSupervisor
from ftray.raylet.memory.node.idle_owners import replace_idle_owners
from ftray.raylet.memory.node.monitor import MemoryMonitor
from ftray.raylet.objects.mover import Mover, Purpose
from ftray.raylet.objects.prefetches import Prefetches
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.replicas import Replicas
from ftray.raylet.objects.result_moves import ResultMoves
from ftray.raylet.objects.slice_reads import SliceReads
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.objects.transfers import Fetched, Requested, Sent, Transfers
from ftray.raylet.objects.trimming import Trimmer
from ftray.raylet.objects.unreported_results import UnreportedResults
from ftray.raylet.runtime_envs.environments import Environments
from ftray.raylet.runtime_envs.job_folders import JobFolders
from ftray.raylet.scheduling.leases import LeaseScheduler
from ftray.raylet.workers.exit_records import ExitRecords
from ftray.raylet.workers.fork_client import ForkServerProcess, ForkServerSpec
from ftray.raylet.workers.liveness import Liveness
from ftray.raylet.workers.pool import WorkerPool
from ftray.raylet.workers.processes import Processes
from ftray.store.arena import Arena

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import ListTasks
    from ftray.raylet.admin.archive import Archive
    from ftray.raylet.admin.archive_feed import ArchiveFeed
    from ftray.raylet.admin.task_copies import TaskCopies

log = logging.getLogger("ftray.raylet")

NO_STABLE_NODE = "no stable node is reachable"


class RayletFeatures(Protocol):
    """What the raylet asks of the features above it."""

    def successors(self, raylet: Raylet) -> Successors:
        """Makes the node's part of succession. Of the raylet's attributes, only `info` may be read during this call."""

    def read_has_state(self, actor_id: bytes, done: Callable[[bool], None]) -> None:
        """Finds out whether a saved state of a durable actor may exist."""


class Raylet:
    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        control: NodeControl,
        info: NodeInfo,
        gcs: GcsClient,
        arena: Arena,
        features: RayletFeatures,
        forked: ForkServerProcess,
        fork_server_spec: ForkServerSpec,
    ) -> None:
        self.reactor = reactor
        self.services = services
        self.info = info
        self.gcs = gcs
        self.acceptors: dict[int, Callable[[Link], Handler | None]] = {}
        """For each role of an incoming link, the function that returns its handler."""
        self.exposures: list[Callable[[str], tuple[int, str, str]]] = []
        """Functions that count one kind of copy which lacks a stable node. Each takes the cause that is common to all
        kinds, if any, and returns the count, the kind and the cause."""
        self.on_heads_changed: Event[[]] = Event()
        self.on_leaders_suspects: Event[[Iterable[bytes]]] = Event()
        self.on_fencing: Event[[int]] = Event()
        """This incarnation of the node was fenced. Its processes are still there."""
        successors = self.successors = features.successors(self)
        config = reactor.config
        node_id = info.node_id
        status = self.status = NodeStatus()
        clients = self.clients = Clients()
        logs = self.logs = LogHub(reactor, os.path.join(info.session_dir, "logs"), self._find_job)
        transfers = Transfers(
            reactor, services, arena, node_id, self._on_transfer_event, self._address_of, lambda x: self.slices.serve(x)
        )
        self.transfers = transfers
        traces = self.traces = Traces(node_id)
        self.history = HistoryWriter(reactor, gcs)
        self.costs = JobCosts(reactor, gcs)
        self.garbage = GarbageRequests(reactor, gcs, clients, lambda: self.leases.scheduler.runs_tasks)

        exits = self.exits = ExitRecords(reactor, node_id)
        pool = WorkerPool(info.resources.get("CPU", 0.0), config.idle_workers_extra, config.idle_worker_kill_ms)
        processes = Processes(reactor, services, info, forked, fork_server_spec, clients, logs, self._actor_owner)
        self.processes = processes

        peers = PeerNodes(reactor, node_id, status, self._greeting, transfers.take_progress, self._needed)
        self.peers = peers
        self.outlook = Outlook(reactor)
        loads = self.loads = LoadReports(reactor, status, peers, self._own_load)
        self.far = FarNodes(reactor, gcs, peers, loads)
        jobs = self.jobs = Jobs(reactor, info, gcs, clients, peers, logs, traces)
        quarantine = self.quarantine = Quarantine(reactor, node_id, peers)

        spill = os.path.join(info.session_dir, "spill")
        store = StoreService(
            reactor, services, arena, node_id, spill, quarantine.begin, self._follow_owner, self._on_sealed
        )
        self.store = store
        store.on_stuck = self.garbage.on_store_stuck
        copies = self.copies = RemoteCopies(reactor, node_id, clients, peers, store)
        self.unreported = UnreportedResults(node_id, peers, store, copies, successors)
        pulls = self.pulls = PullManager(
            reactor,
            node_id,
            status,
            traces,
            peers,
            store,
            copies,
            transfers,
            self._demand_lease,
            self.unreported.on_taken_over,
        )
        self.slices: SliceReads = SliceReads(services, peers, store, transfers)
        self.trimmer = Trimmer(services, node_id, status, clients, peers, store)
        self.prefetches = Prefetches(node_id, clients, peers, pulls.prefetch)
        job_folders = self.job_folders = JobFolders(reactor, services, info, status, gcs, clients)
        masks = ViewerMasks(reactor, gcs)
        environments = self.environments = Environments(reactor, services, gcs, info.session_dir, job_folders, masks)

        first_lease = lease_base(node_id) if info.address else 0
        scheduler = LeaseScheduler(info.resources, first_lease, lambda: reactor.config)
        setups = self.setups = WorkerSetups(reactor, clients, processes, pool, exits, environments, quarantine.blame)
        preloading = self.preloading = Preloading(reactor, info, gcs, clients, processes, pool)
        leases = Leases(reactor, info, status, clients, traces, processes, pool, scheduler, pulls, setups, preloading)
        actors = Actors(
            reactor, status, gcs, clients, processes, exits, environments, setups, leases, features.read_has_state
        )
        self.fences = LeaseFences(reactor, clients, processes, leases)
        groups = PlacementGroups(reactor, status, gcs, clients, leases, actors)
        demand = ClusterDemand(reactor, info, status, clients, traces, peers, store, leases, gcs, self.far)
        self.leases = leases
        self.actors = actors
        self.groups = groups
        self.demand = demand
        self.mover = Mover(pulls)
        self.replicas = Replicas(reactor, info, clients, peers, store, pulls, self.mover, copies, demand.view.staying)
        self.result_moves = ResultMoves(reactor, node_id, peers, store, copies)
        self.dispatcher = Dispatcher(reactor, status, clients, processes, leases, actors, groups, demand)
        self.supervisor = WorkerSupervisor(
            reactor, status, gcs, clients, processes, exits, leases, actors, self.history
        )
        self.memory = MemoryMonitor(reactor, clients, processes, leases, actors, self.supervisor)

        owners = successors.owners
        self.peer_server = PeerServer(reactor, node_id, clients, peers, jobs, store, successors)
        self.eviction = WorkerEviction(
            reactor, status, clients, processes, setups, leases, actors, groups, owners, demand.view
        )
        self.migration = ObjectMigration(reactor, node_id, clients, peers, store, pulls, copies, owners)
        self.mover.policies = {
            Purpose.RESULT: self.result_moves,
            Purpose.DRAIN: self.migration,
            Purpose.COPY: self.replicas,
        }
        self.job_logs = JobLogQueries(reactor, services, info, status, gcs)
        job_files = FileHandover(reactor, services, info, gcs, peers, demand.view.stays, job_folders)
        drained: list[Drainable] = [self.eviction, self.migration, self.job_logs, job_files]
        self.drain = NodeDrain(reactor, services, status, control, clients, demand, drained)

        self.liveness = Liveness(reactor, info, status, clients, processes, exits, owners)
        self.relay = ClientRelay(reactor, info, clients, peers, self.liveness, successors, demand, self.outlook)
        self.client_server = ClientServer(reactor, info, status, clients, processes, pool, jobs, self.relay)
        self.handover = Handover(reactor, self._socket_of, owners.is_pending)
        router = self.client_server.router
        queries = self.worker_queries = WorkerQueries(reactor, router)
        self.last_output = LastOutput(processes, queries, job_folders, router)
        parts = self._parts = NodeParts(
            reactor,
            services,
            info,
            gcs,
            clients,
            queries,
            processes,
            peers,
            loads,
            self.far,
            store,
            pulls,
            leases,
            actors,
            groups,
            demand,
            self.supervisor,
            self.memory,
        )
        self.task_queries = TaskQueries(parts, router, self.costs)
        self.timeline = Timeline(parts, router, self.task_queries.store)
        self.utilization = Utilization(parts)
        self.metrics = NodeMetrics(parts, self.utilization, router)
        self._archive: tuple[ArchiveFeed, Archive] | None = None
        self.usage = UsageReports(reactor, info, clients, leases, actors, groups, demand, self.memory, queries)
        self.process_usage = UsageQueries(parts)
        self.query_server = QueryServer(masks)
        self.query_server.register_later(partial(self._route_queries, control))
        self._explain_waits()

        self.acceptors |= {
            ROLE_CLIENT: lambda link: self.client_server,
            ROLE_RAYLET: lambda link: self.peer_server,
            ROLE_TOOL: lambda link: self.query_server,
            ROLE_TRANSFER: pulls.accept,
        }
        self._route_clients()
        self._route_peers()
        self._subscribe_to_local_events()
        self._subscribe_to_peer_events()
        self.memory.start()

    # --- lower components' questions to higher ones ------------------------------------------------------------------

    def _find_job(self, job_id: bytes, then: Callable[[bool], None]) -> None:
        self.jobs.find(job_id, then)

    def _follow_owner(self, owner: bytes, node_id: bytes) -> None:
        self.peer_server.follow_owner(owner, node_id)

    def _on_transfer_event(self, event: Fetched | Requested | Sent) -> None:
        self.pulls.on_transfer_event(event)

    def _address_of(self, node_id: bytes) -> str | None:
        return self.pulls.address_of(node_id)

    def _actor_owner(self, worker_id: bytes) -> bytes | None:
        return self.actors.owner_of(worker_id)

    def _demand_lease(self, client: Client, message: m.LeaseDemand) -> None:
        self.leases.demand(client, message)

    def _own_load(self, asked: bool) -> n.NodeLoad:
        return self.demand.own_load(asked, self.quarantine.reason)

    def _greeting(self, node_id: bytes) -> list[m.Message]:
        leases = dict.fromkeys(sorted(self.successors.owners.pending()), ()) | self.demand.leases_at(node_id)
        incarnations = self.peers.alive[node_id].incarnation, self.peers.incarnation
        return [n.NodeHello(self.info.node_id, leases, node_id, *incarnations), *self.successors.announcements()]

    def _needed(self) -> list[bytes]:
        parts = (self.demand, self.leases, self.pulls, self.slices, self.prefetches, self.replicas, self.relay)
        found = [node_id for part in (*parts, self.successors) for node_id in part.needed_nodes()]
        return [*found, *self.jobs.driver_nodes.values(), *self.store.current_owner_nodes()]

    def _socket_of(self, worker_id: bytes) -> str:
        client = self.clients.by_id.get(worker_id)
        return parse_process_endpoint(client.endpoint).socket if client is not None else ""

    # --- messages ----------------------------------------------------------------------------------------------------

    def accept(self, link: Link) -> Handler | None:
        """The handler for an incoming link."""
        if link.process:
            return self.handover.accept(link)
        acceptor = self.acceptors.get(link.role)
        return acceptor(link) if acceptor is not None else None

    def _route_clients(self) -> None:
        leases = self.leases
        store = self.store
        pulls = self.pulls
        relay = self.relay
        local = self.client_server.router
        remote = self.peer_server.client_router
        local.register(m.LeaseDemand, self.demand.on_demand)
        local.register(m.ReturnLeases, self.demand.on_return)
        local.register(m.WorkerBlocked, lambda client, message: leases.set_blocked(client, message))
        local.register(m.WorkerUnblocked, lambda client, message: leases.set_blocked(client, message))
        local.register(m.ReportUsage, self._on_usage_report)
        local.register(m.WorkerOwnsState, leases.on_worker_owns)
        local.register(m.WorkerOwnerOnly, leases.on_worker_keeps)
        local.register(m.WorkerIdle, leases.on_worker_free)
        local.register(LeaseSettled, self.fences.on_settled)
        local.register(m.EnvironmentReady, self.setups.on_ready)
        local.register(LibrariesImported, self.preloading.on_imported)
        local.register(PreloadMismatch, self.supervisor.on_mismatch)
        local.register_with_payload(m.ActorReady, self.actors.on_ready)
        local.register(m.CreateObject, store.create)
        local.register(m.SealObject, self._on_seal)
        local.register(m.AbortObject, store.abort)
        local.register(ResultsAbandoned, lambda client, message: self.unreported.report(client, message.object_ids))
        local.register(m.ReleaseObjects, store.release)
        local.register(m.FileDamaged, lambda client, message: store.damaged(message.object_id, message.why))
        local.register(m.PinObjects, pulls.pin)
        local.register(m.FreeObjects, self._on_free)
        local.register(KeepCopies, self.replicas.on_keep)
        local.register(CountNodes, self.replicas.on_count)
        local.register(MoveResult, self.result_moves.on_move)
        local.register(m.FindCopies, pulls.find)
        local.register(ReadSlices, self.slices.on_request)
        local.register(TasksThrottled, Client.on_throttled)
        local.register(ReplicateObjects, pulls.fetch_second_copies)
        local.register(PrefetchObjects, self.prefetches.on_request)
        local.register(m.ObjectsMovedAck, self.relay.on_move_seen)
        local.register(m.CheckLiveness, relay.on_check_liveness)
        local.register(n.AvoidNode, self.quarantine.on_report)
        local.register_with_payload(m.RecordHistory, lambda client, message, batch: self.history.on_batch(batch))
        local.register(m.CollectGarbage, self.garbage.on_request)
        local.register(m.TraceEvents, self.traces.on_worker_events)
        remote.register(m.LeaseDemand, leases.demand)
        remote.register(m.ReturnLeases, leases.on_return)
        remote.register(PrefetchObjects, pulls.prefetch)
        remote.register(m.ObjectsMovedAck, self.migration.on_move_seen)
        remote.register(m.CheckLiveness, self._on_remote_liveness_check)
        remote.register(m.Unregister, lambda client, message: self.last_output.send(client))
        about_workers: dict[type[m.Message], Callable[[Client, Any], None]] = {
            m.KillWorker: leases.on_kill_worker,
            FenceLease: self.fences.on_request,
            m.GetDeathCause: self.liveness.on_ask_death_cause,
            m.WorkerKillAck: self.memory.on_kill_acknowledged,
        }
        for kind, handler in about_workers.items():
            local.register(kind, partial(relay.on_worker_request, handler))
            remote.register(kind, handler)

    def _route_peers(self) -> None:
        requests = self.peer_server.router
        replies = self.peers.router
        requests.register(n.GetNodeLoad, self.loads.on_request)
        requests.register(n.AvoidNode, self.quarantine.on_report)
        requests.register(n.FindObjects, self.copies.on_find)
        requests.register(n.PromoteCopies, self.copies.on_keep)
        requests.register(n.DropCopies, self._on_drop)
        requests.register(n.CopiesFreed, lambda link, x: self.pulls.on_freed(x))
        requests.register(n.TakeObjects, self.mover.on_take)
        replies.register(n.NodeLoad, self.loads.on_report)
        replies.register_with_payload(n.ToRemoteClient, self.relay.on_reply)
        replies.register(n.CheckOwners, self.peer_server.on_check_owners)
        replies.register(n.LeasesEnded, lambda peer, message: self.demand.end_leases(message.lease_ids))
        replies.register(n.ObjectsFound, self.copies.on_found)
        replies.register(n.ObjectsTaken, self.mover.on_taken)

    def _on_remote_liveness_check(self, client: Client, message: m.CheckLiveness) -> None:
        self.successors.when_decided(partial(self.liveness.on_check_liveness, client, message))

    def _route_queries(self, control: NodeControl) -> None:
        """Runs when the first query arrives, and builds the components that do nothing but answer queries."""
        from ftray.base.wire import node_queries as q
        from ftray.raylet.admin import process_queries, queries
        from ftray.raylet.admin.local_status import describe_node, start_times
        from ftray.raylet.admin.log_queries import LogQueries
        from ftray.raylet.admin.profiles import Profiles

        parts = self._parts
        tasks = self.task_queries
        relay = QueryRelay(self.reactor, self.info, self.peers)
        logs = LogQueries(self.services, self.logs.directory)
        profiles = Profiles(parts)
        server = self.query_server
        server.on_disconnected.subscribe(relay.on_disconnected, profiles.on_disconnected)
        server.register(q.GetStatus, partial(queries.on_status, parts, self._exposed_copies))
        server.register(q.GetNode, lambda query: query.reply(describe_node(parts, self._exposed_copies(), {})))
        server.register(q.GetResources, partial(queries.on_resources, parts))
        server.register(q.GetStoreSizes, partial(queries.on_store_sizes, parts))
        server.register(q.ListLogs, logs.on_list)
        server.register(q.ReadLog, logs.on_read)
        server.register(q.AddToHistory, self.history.on_query)
        server.register(q.GetJobCost, self.costs.on_query)
        server.register(q.StopJobs, partial(self.jobs.on_stop_query, tasks.before_stop))
        server.register(q.StartDrain, self.drain.on_drain_query)
        server.register(q.WatchDrain, self.drain.on_watch_query)
        server.register(q.GetDrainDeadline, self.drain.on_deadline_query)
        server.register(q.FollowUsage, self.usage.on_query)
        server.register(q.GetMetrics, self.metrics.on_query)
        server.register(q.GetUtilization, self.utilization.on_query)
        server.register(q.FollowArchive, lambda query: self._start_archive()[0].on_query(query))
        server.register(q.ListArchivedLogs, lambda query: self._start_archive()[1].on_files(query))
        server.register(q.ReadArchivedLog, lambda query: self._start_archive()[1].on_read(query))
        server.register(q.ReadArchivedSamples, lambda query: self._start_archive()[1].on_samples(query))
        server.register(q.GetMemory, partial(process_queries.on_memory, parts))
        server.register(q.GetObjectCopies, partial(queries.on_object_copies, parts))
        server.register(q.GetPending, partial(process_queries.on_pending, parts))
        server.register(q.ListTasks, self._on_tasks_query)
        server.register(q.ListAttempts, lambda x: (self._task_copies if x.arguments.copies else tasks).on_attempts(x))
        server.register(
            q.GetTaskStream, lambda x: (self._task_copies if x.arguments.copies else self.timeline).on_stream(x)
        )
        server.register(q.ListTaskCopies, lambda query: self._task_copies.on_list(query))
        server.register(q.DeleteTaskCopies, lambda query: self._task_copies.on_delete(query))
        server.register(q.CancelAtOwner, partial(process_queries.on_cancel, parts))
        server.register(
            q.ListRuntimeEnvs,
            lambda query: query.reply({"runtime_envs": self.environments.rows(query.mask is not None)}),
        )
        server.register(q.GetPeers, partial(queries.on_peers, parts))
        server.register(q.GetStartTimes, lambda query: query.reply(start_times(parts)))
        server.register(q.Relay, relay.on_query)
        server.register(q.GetStacks, partial(process_queries.on_stack, parts, profiles))
        server.register(q.TakeProfile, profiles.on_profile)
        server.register(q.GetProcessUsage, self.process_usage.on_query)
        server.register(q.GetTimeline, partial(process_queries.on_timeline, parts, self.timeline))
        server.register(q.StopNode, partial(queries.on_stop, control.stop))
        server.register(q.WriteJobLog, self.job_logs.on_write)
        server.register(q.ReadJobLog, self.job_logs.on_read)
        server.register(q.DeleteJobLogs, self.job_logs.on_delete)
        server.register(q.OfferJobLogs, self.job_logs.on_offer)
        server.register(q.ListJobFiles, self.job_folders.on_list)
        server.register(q.ReadJobFile, self.job_folders.on_read)
        server.register(q.DeleteJobFiles, self.job_folders.on_delete)
        server.register(q.TakeJobFiles, self.job_folders.on_take)

    def _on_tasks_query(self, query: Query[ListTasks]) -> None:
        asked = query.arguments
        asked.check()
        asked.searches_text &= query.mask is None
        (self._task_copies if asked.copies else self.task_queries).on_tasks(query)

    @cached_property
    def _task_copies(self) -> TaskCopies:
        from ftray.raylet.admin.task_copies import TaskCopies

        return TaskCopies(self.services, self.info)

    def _exposed_copies(self) -> list[str]:
        """Returns one line for each kind of copy that should be on a stable node and is not, for `ftray status`."""
        peers = self.peers
        if not peers.started:
            return []
        stable = peers.domains.stable
        cause = "" if self.info.node_id in stable or any(map(peers.reachable, stable)) else NO_STABLE_NODE
        objects, refusal = self.replicas.exposed()
        kinds = [(objects, "objects", cause or refusal), *(count(cause) for count in self.exposures)]
        return [
            f"{kind} with no copy on a stable node: {count:,}" + (f" ({why})" if why else "")
            for count, kind, why in kinds
            if count
        ]

    def _explain_waits(self) -> None:
        node_id = self.info.node_id
        calls = NodeCalls(self.reactor, node_id, self.peers, self.query_server)
        calls.serve(FactsWanted, partial(gather_facts, self._parts, self.usage))
        notices = DriverNotices(self._parts, calls)
        surveys = WaitSurveys(node_id, self.gcs, calls, notices)
        self.client_server.router.register(ExplainWaits, surveys.on_explain)
        self.client_server.router.register(CheckForDeadlock, surveys.on_check)
        self.leases.devices.on_search_due.subscribe(surveys.find_needs)
        self.store.on_spilled = notices.on_spilled

    def _start_archive(self) -> tuple[ArchiveFeed, Archive]:
        """Idempotent: a head may ask before this node knows that it has joined. A session of one node needs none."""
        if self._archive is None:
            from ftray.raylet.admin.archive import Archive
            from ftray.raylet.admin.archive_feed import ArchiveFeed

            tasks = self.task_queries.store
            feed = ArchiveFeed(self.logs.directory, self.info, self.peers, self.utilization, tasks)
            archive = Archive(self.reactor, self.info, tasks, self._task_copies if self.info.head else None)
            self.logs.on_written.subscribe(feed.on_written)
            self.peers.on_joined.subscribe(archive.on_joined)
            self.peers.on_node_death.subscribe(archive.on_node_death)
            self._archive = feed, archive
        return self._archive

    def on_gcs_message(self, message: m.Message, payload: bytes | bytearray) -> None:
        if self.status.stopping:
            return
        if isinstance(message, m.StartActor):
            self.jobs.with_job(message.job_id, self.actors.expect(message, bytes(payload)))
        elif isinstance(message, m.StopActor):
            self.actors.stop(message)
        elif isinstance(message, m.JobEnded):
            self.jobs.end(message.job_id)
        elif isinstance(message, GcsLoads):
            self.far.on_answer(message)
            if message.with_room is None:
                self.on_leaders_suspects.emit(message.suspects)
        elif isinstance(message, GroupMessage):
            self.groups.on_request(message)
        else:
            log.warning("the GCS sent an unexpected %s", type(message).__name__)

    def _on_usage_report(self, client: Client, message: m.ReportUsage) -> None:
        self.process_usage.on_usage_report(client, message)
        self.timeline.on_pauses(client, message.pauses)

    def _on_free(self, client: Client, message: m.FreeObjects) -> None:
        self.replicas.free(client, message)
        if message.needed_slices:
            self.trimmer.on_request(message.needed_slices)

    def _on_drop(self, link: Link, message: n.DropCopies) -> None:
        if message.needed_slices:
            self.trimmer.add(message.needed_slices)
        else:
            self.store.drop_copies(message.object_ids)

    def _on_seal(self, client: Client, message: m.SealObject) -> None:
        self.store.seal(client, message)
        self._on_sealed(client, message.object_id)

    def _on_sealed(self, client: Client, object_id: bytes) -> None:
        client.sealed.append(object_id)
        self.unreported.free_if_ownerless(object_id)
        if self.traces.jobs:
            self.traces.holds(client.job_id, object_id)

    # --- events ------------------------------------------------------------------------------------------------------

    def _subscribe_to_local_events(self) -> None:
        node_id = self.info.node_id
        leases = self.leases
        demand = self.demand
        self.client_server.on_worker_registered.subscribe(self._on_worker_registered)
        self.client_server.on_client_gone.subscribe(self._on_client_death)
        self.client_server.on_last_output_due.subscribe(self.last_output.send)
        self.processes.on_exit.subscribe(self.preloading.on_process_exit, self.supervisor.on_process_exit)
        self.processes.on_fork_failed.subscribe(self.supervisor.on_fork_failed)
        self.processes.forker.on_restart_failed.subscribe(self.supervisor.on_fork_server_failed)
        self.processes.on_restarted.subscribe(self.preloading.on_fork_server_restarted, leases.dispatch_soon)
        self.processes.on_server_report.subscribe(self.preloading.on_report)
        self.preloading.on_spares_changed.subscribe(leases.dispatch_soon)
        self.jobs.on_job_ended.subscribe(
            self.preloading.on_job_ended,
            self.job_folders.on_job_ended,
            self.processes.on_job_ended,
            partial(self.task_queries.collect, then=leases.kill_idle_of),
        )
        self.jobs.on_remote_job.subscribe(self.preloading.on_remote_job)
        leases.devices.on_warning.subscribe(self.logs.notify)
        self.supervisor.on_start_failures.subscribe(self._on_start_failures)
        self.quarantine.on_changed.subscribe(self._on_quarantine)
        self.setups.on_failed.subscribe(partial(demand.on_environment_failed, node_id))
        leases.on_dispatch_due.subscribe(self.dispatcher.dispatch)
        leases.on_sent.subscribe(self.memory.on_lease_sent)
        leases.on_granting.subscribe(self.fences.on_granting)
        leases.on_returned.subscribe(self.memory.heap.end, self.fences.on_returned)
        leases.on_lease_lost.subscribe(self.memory.heap.end, demand.on_lease_lost, self.fences.on_lease_lost)
        leases.on_ended.subscribe(self.fences.on_lease_ended)
        self.dispatcher.on_dispatched.subscribe(
            self.fences.on_dispatched, demand.on_dispatched, self.loads.on_load_changed, self.usage.on_changed
        )
        self.memory.on_measured.subscribe(self.process_usage.on_measured)
        self.memory.on_acknowledged.subscribe(self.eviction.interrupt_marked)
        self.drain.on_started.subscribe(partial(demand.avoid_draining, node_id), leases.serve_own_workers_only)
        self.migration.on_refused.subscribe(self.drain.on_object_refused)
        self.query_server.on_disconnected.subscribe(self.drain.on_watcher_gone, self.usage.on_disconnected)
        demand.on_divided.subscribe(self.usage.on_changed)

    def _subscribe_to_peer_events(self) -> None:
        peers = self.peers
        server = self.peer_server
        relay = self.relay
        leases = self.leases
        demand = self.demand
        peers.on_record.subscribe(demand.on_record, self.replicas.on_record, self.outlook.on_record)
        self.outlook.on_changed.subscribe(relay.on_suspects_changed)
        peers.on_joined.subscribe(self._on_node_joined)
        peers.on_linked.subscribe(lambda peer: demand.view.watch(peer.node_id))
        peers.on_unlinked.subscribe(demand.on_unlinked, server.on_unlinked)
        peers.on_connected.subscribe(self._on_node_connected)
        peers.on_disconnected.subscribe(self._on_node_disconnected)
        peers.on_suspects_changed.subscribe(relay.on_suspects_changed)
        peers.on_suspect.subscribe(self._on_node_suspect)
        peers.on_recovered.subscribe(self.replicas.on_reachable, leases.on_recovered)
        peers.on_checked.subscribe(self.outlook.review, demand.on_checked)
        peers.on_listed_dead.subscribe(self.prefetches.on_node_death)
        peers.on_node_death.subscribe(self._on_node_death)
        server.on_hello.subscribe(peers.on_hello, leases.on_hello, self.loads.on_hello, self.migration.on_hello)
        server.on_client_gone.subscribe(self.pulls.on_client_gone, leases.on_owner_gone)
        relay.on_prefetched.subscribe(self.prefetches.on_reply)
        self.loads.on_received.subscribe(demand.on_load)

    def _on_node_joined(self, record: NodeRecord) -> None:
        self.replicas.on_record(record)
        self.usage.on_node_joined()
        self.demand.on_joined(record)

    def _on_node_connected(self, peer: Peer) -> None:
        self.replicas.on_reachable(peer)
        self.demand.on_connected(peer)
        self.prefetches.on_connected(peer.node_id)
        self.relay.on_connected(peer)
        self.loads.queries.on_connected(peer)
        self.copies.on_connected(peer)

    def _on_node_disconnected(self, peer: Peer) -> None:
        self.replicas.on_unreachable(peer)
        self.demand.on_disconnected(peer)
        self.drain.on_disconnected(peer)
        self.relay.on_unreachable(peer)
        self._stop_waiting_for(peer)

    def _on_node_suspect(self, peer: Peer) -> None:
        self.replicas.on_unreachable(peer)
        self.leases.on_suspect(peer)
        self.demand.on_suspect(peer)
        self.transfers.abandon_node(peer.address)
        self.relay.on_unreachable(peer)
        self.copies.on_unreachable(peer)

    def _stop_waiting_for(self, peer: Peer) -> None:
        self.loads.queries.on_disconnected(peer)
        self.relay.output_queries.on_disconnected(peer)
        self.copies.on_unreachable(peer)

    def _on_node_death(self, peer: Peer) -> None:
        # What this node has sent there or expected from there.
        self.replicas.on_node_death(peer)
        self.transfers.abandon_node(peer.address)
        self.demand.on_node_death(peer)
        self.copies.on_node_death(peer)
        # Only now are the local owners told, so that they already know of the copies that remain.
        self.relay.on_node_death(peer)
        # What that node's processes have held here.
        self.peer_server.release_node(peer.node_id)
        self.migration.on_node_death(peer)
        self._stop_waiting_for(peer)

    def _on_client_death(self, client: Client, reason: str) -> None:
        worker_id = client.worker_id
        activity = self.supervisor.activity(client)
        self.timeline.on_client_gone(client, activity)
        self.task_queries.on_client_gone(client)
        self.last_output.on_client_gone(client)
        self.worker_queries.on_client_gone(client)
        self.process_usage.on_client_gone(client, activity)
        has_successor, has_died = self.successors.on_client_gone(client)
        if has_died:
            self.exits.on_link_closed(client, activity, reason)
        if not has_successor:
            self.liveness.on_death(worker_id)
        self.handover.gone(worker_id)
        self.demand.on_client_gone(worker_id)
        self.relay.on_client_gone(client, has_successor)
        self.history.on_owner_gone(worker_id)
        if client.driver or self.status.draining:
            self.costs.write(client.job_id)
        if client.driver:
            self.flush()  # A finished job has its failures on record.
            self.jobs.on_driver_gone(client, self.exits.get(worker_id))
        else:
            self.supervisor.on_worker_gone(client, activity, not has_died)
        self.leases.on_owner_gone(client)
        self.pulls.on_client_gone(client)
        self.prefetches.on_client_gone(client)
        self.replicas.on_client_gone(client)
        self.store.on_client_gone(client, has_successor)
        self.unreported.report(client, client.sealed)
        self.metrics.on_client_gone(client)

    def _on_start_failures(self, lines: list[str]) -> None:
        self.logs.set_warning(lines)
        self.quarantine.set_cause(Cause.WORKERS, lines[0])

    def _on_worker_registered(self, client: Client) -> None:
        if not self.leases.pool.is_failing:
            self.logs.set_warning([])
            self.quarantine.set_cause(Cause.WORKERS, "")
        self.leases.dispatch_soon()

    def _on_quarantine(self, reason: str) -> None:
        self.demand.set_avoided(self.info.node_id, reason)
        self.loads.send()  # first: owners must not ask this node to replace the leases that they return
        if reason and self.peers.alive:
            self.leases.reclaim_all()

    # --- from the node -----------------------------------------------------------------------------------------------

    def on_registered(self, first: bool) -> None:
        """The GCS has accepted this node."""
        if first:
            self.job_folders.start()
        if first and self.info.address:
            self.demand.report_own()
            self._start_archive()
            self.peers.start(self.gcs)
        self.groups.on_registered()

    def on_disks_checked(self, fault: str) -> None:
        self.quarantine.set_cause(Cause.DISK, fault)

    def on_gcs_connected(self) -> None:
        """Resynchronizes after each GCS connection, since messages may have been lost."""
        self.groups.on_gcs_connected()
        self.jobs.on_gcs_connected()

    def on_fenced(self, reason: str, incarnation: int) -> None:
        """Ends all work here, since other nodes have taken it over."""
        self.history.on_fenced(incarnation)
        self.on_fencing.emit(incarnation)
        self.actors.on_fenced(f"its node was fenced: {reason}")
        for client in list(self.clients.by_id.values()):
            self.processes.kill(client.worker_id, f"its node was fenced: {reason}")
            self.reactor.drop(client.link, f"the node was fenced: {reason}")
        self.peer_server.on_fenced()
        self.peers.on_fenced(incarnation)
        self.groups.on_fenced("the node was declared dead")

    def tidy(self) -> None:
        """Expires idle workers and unconfirmed reservations. Call it about once a second."""
        self.leases.tidy(self.reactor.now_ms())
        if self.reactor.config.stop_idle_workers:
            replace_idle_owners(self.reactor, self.leases.pool, self.clients)
        self.groups.tidy(self.reactor.now_ms())
        self.preloading.tidy()
        self.utilization.tick()
        self.usage.on_tick()
        for part in self._archive or ():
            part.tick()

    def flush(self) -> None:
        """Sends the heads what they lack."""
        self.history.flush()
        for part in self._archive or ():
            part.flush()

    def is_flushed(self) -> bool:
        return all(part.is_flushed() for part in self._archive or ())

    def close(self) -> None:
        """Ends all workers. Call it without the lock, when the reactor no longer runs."""
        self.status.stopping = True
        self.client_server.stop_reading()
        self.processes.close()
        self.job_folders.close()
