"""The facts that have been gathered so far, and those that were looked for in vain.

Role: pure. A lookup of an unknown fact returns None and notes it as missing. The shell fetches those, and the
computation runs again. So only the processes and nodes on the path of a wait are asked, however large the cluster is.
Each fact is asked for once, and a process or node that has not answered is not asked again.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from ftray.base.wire.wait_queries import FactsWanted, NodeFacts, Process, ProcessFacts, ResourceFacts, Work, WorkFacts
from ftray.gcs.state.tables import ActorRecord, GroupRecord, NodeRecord, NodeState, Record, Table

NODES_AT_ONCE = 64


class Missing(Struct):
    nodes: dict[bytes, FactsWanted] = {}
    records: list[tuple[Table, bytes]] = []
    """Keys in the GCS. An empty key stands for the whole table."""


class Snapshot:
    def __init__(self, for_needs: bool = False) -> None:
        self._for_needs = for_needs
        self.processes: dict[Process, ProcessFacts] = {}
        self._work: dict[Work, WorkFacts] = {}
        self._resources: dict[bytes, ResourceFacts] = {}
        self._actors: dict[bytes, ActorRecord] = {}
        self._groups: dict[bytes, GroupRecord] = {}
        self._nodes: dict[bytes, NodeRecord] = {}
        self._missing = Missing()
        self._asked: set[Work | bytes | tuple[Table, bytes]] = set()
        self._silent: set[Process | bytes] = set()

    def take_missing(self) -> Missing | None:
        missing = self._missing
        self._missing = Missing()
        for node_id, wanted in missing.nodes.items():
            self._silent.add(node_id)
            self._silent.update(Process(node_id, bytes.fromhex(each)) for each in wanted.processes)
        return missing if missing.nodes or missing.records else None

    def add_facts(self, node_id: bytes, facts: NodeFacts) -> None:
        self._silent.discard(node_id)
        if facts.resources is not None:
            self._resources.setdefault(node_id, facts.resources)
        for reported in facts.processes:
            process = Process(node_id, reported.worker_id)
            self._silent.discard(process)
            self.processes.setdefault(process, reported)
            for work in reported.work:
                self._work.setdefault(Work(work.task_id, process), work)

    def add_records(self, records: Iterable[Record | None]) -> None:
        for record in records:
            if isinstance(record, ActorRecord):
                self._actors[record.actor_id] = record
            elif isinstance(record, GroupRecord):
                self._groups[record.group_id] = record
            elif isinstance(record, NodeRecord) and record.state is NodeState.ALIVE:
                self._nodes[record.node_id] = record

    def process(self, process: Process) -> ProcessFacts | None:
        if process not in self.processes:
            self._ask_process(process)
        return self.processes.get(process)

    def is_silent(self, process: Process) -> bool:
        return process in self._silent

    def work(self, work: Work) -> WorkFacts | None:
        if work not in self._work and work not in self._asked:
            if (task_ids := self._ask_process(work.owner)) is not None:
                task_ids.append(work.task_id)
                self._asked.add(work)
        return self._work.get(work)

    def resources(self, node_id: bytes) -> ResourceFacts | None:
        if node_id not in self._resources and node_id not in self._asked:
            if (wanted := self._ask_node(node_id)) is not None:
                wanted.resources = True
                self._asked.add(node_id)
        return self._resources.get(node_id)

    def actor(self, actor_id: bytes) -> ActorRecord | None:
        if actor_id not in self._actors:
            self._ask_gcs(Table.ACTORS, actor_id)
        return self._actors.get(actor_id)

    def group(self, group_id: bytes) -> GroupRecord | None:
        if group_id not in self._groups:
            self._ask_gcs(Table.PLACEMENT_GROUPS, group_id)
        return self._groups.get(group_id)

    def live_nodes(self) -> list[NodeRecord]:
        """The records of the live nodes; empty while they are unknown."""
        if not self._nodes:
            self._ask_gcs(Table.NODES, b"")
        return list(self._nodes.values())

    def _ask_node(self, node_id: bytes) -> FactsWanted | None:
        nodes = self._missing.nodes
        if node_id not in nodes and node_id not in self._silent and len(nodes) < NODES_AT_ONCE:
            nodes[node_id] = FactsWanted(for_needs=self._for_needs)
        return nodes.get(node_id)

    def _ask_process(self, process: Process) -> list[bytes] | None:
        if process in self._silent or (wanted := self._ask_node(process.node_id)) is None:
            return None
        return wanted.processes.setdefault(process.worker_id.hex(), [])

    def _ask_gcs(self, table: Table, key: bytes) -> None:
        if (table, key) not in self._asked:
            self._asked.add((table, key))
            self._missing.records.append((table, key))
