"""Compares a cluster's history, and what it says about its nodes and jobs, with what has happened in the simulation.

Role: reads production state, and changes none of it. It applies once all faults are over and the program holds
nothing. Events are written with a delay, so the runner waits for these complaints to end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from ftray.gcs.history import storage
from ftray.gcs.history.events import ENDS_OF_NODES, node_fault
from ftray.gcs.history.incidents import PROCESS_ENDS, event_row, incidents, outcomes_of_jobs
from ftray.gcs.state.namespaces import HISTORY
from ftray.gcs.state.store import Store
from ftray.gcs.state.tables import NodeState
from ftray.operations.admin.job_outcomes import status_of
from ftray.operations.admin.job_records import FAILED, RUNNING
from property_tests.searches.cluster.layout import ScenarioCluster

Row = dict[str, Any]


def untruths(cluster: ScenarioCluster, driver_lost: bool) -> Iterator[str]:
    leader = cluster.leader()
    if leader is None or leader.node is None or leader.node.hosting is None:
        yield "no head leads"
        return
    store = leader.node.hosting.replica.state.store
    values = [x.value for x in store.kv.values() if x.namespace == HISTORY and _has_events(x.key)]
    events = [event_row(event) for value in values for event in storage.decode_batch(value).events]
    events.sort(key=lambda each: each["time_s"])
    yield from _about_nodes(cluster, store, events)
    yield from _about_processes(cluster, events)
    yield from _about_jobs(store, events, driver_lost)
    for incident in incidents(events):
        if incident["end_s"] is None:
            waiting = [loss["summary"] for loss in incident["losses"] if loss["pending"]]
            yield f"an incident does not end: {incident['title']} {waiting}"


def _has_events(key: bytes) -> bool:
    return key[:1] in storage.EVENT_STREAMS


def _about_nodes(cluster: ScenarioCluster, store: Store, events: list[Row]) -> Iterator[str]:
    """A node is listed as alive if it runs. Exactly the incarnations that have ended have one event for that."""
    running = {node.info.node_id for host in cluster.hosts if (node := host.running) is not None}
    ended: Counter[str] = Counter()
    for record in store.nodes.values():
        is_alive = record.state is NodeState.ALIVE
        if is_alive != (record.node_id in running):
            yield f"node {record.node_id.hex()} is listed as {record.state.name}, which it is not"
        ended.update(node_fault(record.node_id, number) for number in range(1, record.incarnation + (not is_alive)))
    recorded = Counter(each["fault"] for each in events if each["kind"] in ENDS_OF_NODES)
    yield from (f"the history lacks the end of {fault}" for fault in ended - recorded)
    yield from (f"the history has an end too many of {fault}" for fault in recorded - ended)


def _about_processes(cluster: ScenarioCluster, events: list[Row]) -> Iterator[str]:
    """A successor has the id of the process that it stands for."""
    alive = {core.runtime.worker_id.hex(): each for each, core in cluster.cores() if not core.runtime.generation}
    for event in events:
        if event["kind"] in PROCESS_ENDS - {"driver_died"} and event["worker_id"] in alive:
            yield f"the history has {event['kind']} of {alive[event['worker_id']]}, which runs"


def _about_jobs(store: Store, events: list[Row], driver_lost: bool) -> Iterator[str]:
    """Checks the state of the latest job, according to the GCS and according to the history alone."""
    record = next(reversed(store.jobs.values()))
    truth = FAILED if driver_lost else RUNNING
    recorded = outcomes_of_jobs(events).get(record.job_id.hex())
    if recorded is None:
        yield "the history lacks the job"
    elif (said := {status_of(record, recorded), status_of(None, recorded)}) != {truth}:
        yield f"the job is called {' and '.join(sorted(said))}, but is {truth}"
