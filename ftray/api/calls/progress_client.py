"""Sends the progress of one call to its holder, and fetches what an earlier attempt has sent.

Role: shell, in the task's worker; the methods block. `wire/progress_queries.py` has the protocol.
"""

from __future__ import annotations

import itertools
import os
from zlib import crc32

import msgspec

from ftray.api.calls.progress_arguments import ProgressArguments
from ftray.base import system
from ftray.base.wire.peer_messages import PeerQuery
from ftray.base.wire.process_endpoints import ProcessEndpoint, driver_socket, format_process_endpoint
from ftray.base.wire.progress_queries import (
    PART_BYTES,
    STALE_BASE,
    LoadProgress,
    Part,
    PoolTicket,
    ProgressTicket,
    ProgressWarning,
    Rank,
    SaveProgress,
    Ticket,
)
from ftray.exceptions import ProgressError
from ftray.features.core import Core
from ftray.features.progress.values import Values, in_parts
from ftray.gcs.state.tables import JobState
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.waiting import Answer, block

Address = tuple[bytes, str]
POOL_PAUSES_S = (0.001, 0.01, 0.1, 1.0, 4.0)
"""A pool records a batch just after it has sent it, so the batch may ask for its first ticket too early."""
LOST_AT_RESTART = (
    "The task {} saves progress that a restart of the job would lose, because only the driver keeps it. To keep it "
    "for a restart, give the task checkpoint=True, and the job a checkpoint_dir that all machines share"
)


class HolderError(Exception):
    """The holder does not take or give the progress. The message says why."""


class _Process:
    def __init__(self) -> None:
        self.serials = itertools.count()
        self.drivers: dict[bytes, Address | None] = {}
        """The address of each job's driver; None if the driver has ended."""
        self.local: dict[bytes, dict[str, Values]] = {}
        """The saved values of local mode, by task and call."""


_process = system.process_local(_Process)


class LocalClient:
    """The progress client of local mode, where all attempts of a call share one `Values`."""

    def __init__(self, core: Core, context: TaskContext, call: str) -> None:
        self._core = core
        self._values = Values()
        if not context.actor_id:  # A pool's worker cannot die here.
            task_id = context.task_id
            with core.runtime.lock:
                core.progress_tickets.on_end[task_id] = lambda failed: _process.local.pop(task_id, None)
                self._values = _process.local.setdefault(task_id, {}).setdefault(call, self._values)

    def fetch(self) -> Values:
        return self._values

    def send(self, values: Values, key: bytes) -> None:
        pass

    def warn(self, topic: str, text: str) -> None:
        self._core.progress_holder.warn(topic, text)


class ProgramClient:
    """The progress client of a pool's process worker. The program keeps the values with the call's batch."""

    def __init__(self, context: TaskContext, call: str) -> None:
        self._ask = context.ask_program
        self._call = call

    def fetch(self) -> Values:
        values = Values()
        for key, data in self._ask("load", self._call).items():
            values.set(key, data)
        return values

    def send(self, values: Values, key: bytes) -> None:
        self._ask("save", self._call, key, values.by_key[key])

    def warn(self, topic: str, text: str) -> None:
        self._ask("warn", topic, text)


class HolderClient:
    """`fetch` is called once, before any `send`."""

    def __init__(self, core: Core, context: TaskContext, call: str) -> None:
        self._core = core
        self._task_id = context.task_id
        self._attempt = context.attempt
        self._is_in_pool = bool(context.actor_id)
        self._pool_position = context.pool_position() if self._is_in_pool else 0
        self._call = call
        self._arguments = ProgressArguments(core, context.task_id, context.attempt)
        peer = context.link.peer
        self._owner: Address = (peer.worker_id, peer.endpoint)
        self._is_owned_by_driver: bool = peer.is_driver
        self._task_name = context.function_name
        self._warns_of_restart = False
        self._base: Rank = ()
        """The rank of the last save, if the holder has taken it."""

    def fetch(self) -> Values:
        """The values of earlier attempts. Raises HolderError."""
        while (values := self._try_fetch()) is None:
            pass
        return values

    def _try_fetch(self) -> Values | None:
        """Fetches the saved values. Returns None if the holder has ended, or the values have changed meanwhile."""
        holder = self._holder()
        ticket = self._ticket(holder, saves=False)
        for pause_s in POOL_PAUSES_S if self._is_in_pool else ():
            if ticket is None:
                system.sleep(pause_s)
                ticket = self._ticket(holder, saves=False)
        if (first := self._part(holder, ticket, 0)) is None:
            return None
        if not self._arguments.match(first.arguments):
            return Values()
        data = bytearray(first.data)
        for index in range(1, first.count):
            part = self._part(holder, ticket, index)
            if part is None or (part.rank, part.count) != (first.rank, first.count):
                return None
            data += part.data
        values = Values.decode(data)
        is_of_earlier_run = not first.rank
        if data and ticket is not None and ticket.checkpoint is not None:
            # Only jobs with checkpoints import their modules.
            from ftray.api.checkpoints.progress_evidence import may_continue

            if not may_continue(self._core, ticket.checkpoint[0], values.basis, is_of_earlier_run):
                return Values()
        elif is_of_earlier_run:
            return Values()
        return values

    def _part(self, holder: Address, ticket: Ticket | None, index: int) -> Part | None:
        """Fetches one part of the saved values. Returns None if the holder has ended."""
        query = LoadProgress(self._id(ticket), self._owner, index, ticket.checkpoint if ticket else None, self._call)
        if (answer := self._ask_holder(holder, query)) is None:
            return None
        part = msgspec.msgpack.decode(answer, type=Part)
        self._warns_of_restart = part.job_may_restart
        if part.error:
            raise HolderError(part.error)
        return part

    def send(self, values: Values, key: bytes) -> None:
        """Makes the values safe, of which `key` has changed since the last call. Raises HolderError."""
        while not self._try_send(values, key):
            pass

    def _try_send(self, values: Values, key: bytes) -> bool:
        base = self._base
        self._base = ()  # If this save is not completed, the next one sends all keys.
        holder = self._holder()
        digest = crc32(values.by_key[key], crc32(self._call.encode() + key)) if self._attempt else 0
        if (ticket := self._ticket(holder, saves=True, digest=digest)) is None:
            return True
        if self._core.checkpoints is not None:
            from ftray.api.checkpoints.progress_evidence import commit_basis

            values.basis = commit_basis(self._core, ticket.checkpoint[0] if ticket.checkpoint else None)
        if ticket.checkpoint is None and self._warns_of_restart:
            self._warns_of_restart = False
            self.warn(f"{self._task_name} restart", LOST_AT_RESTART.format(self._task_name))
        chunks = values.encode_change(key) if base else None
        if chunks is None:
            base = ()
            chunks = values.encode()
        rank = (*ticket.rank, next(_process.serials))
        size_bytes = sum(map(len, chunks))
        count = -(-size_bytes // PART_BYTES)
        for index, part in enumerate(in_parts(chunks, PART_BYTES)):
            query = SaveProgress(
                self._id(ticket), self._owner, rank, index, count, part, ticket.checkpoint, self._call, base,
                size_bytes, self._arguments.digests(),
            )  # fmt: skip
            answer = self._ask_holder(holder, query)
            if answer is None or answer == STALE_BASE:
                return False
            if answer:
                raise HolderError(
                    f"the driver's node cannot store {size_bytes:,} bytes, because {answer.decode()}. Save less, or "
                    "give that node more disk space (see also the setting spill_bytes_max)"
                )
        self._base = rank
        return True

    def warn(self, topic: str, text: str) -> None:
        self._ask(self._holder(), ProgressWarning(topic, text))

    def _id(self, ticket: Ticket | None) -> bytes:
        return ticket.batch_id if ticket is not None and ticket.batch_id else self._task_id

    def _ticket(self, holder: Address, saves: bool, digest: int = 0) -> Ticket | None:
        if self._is_in_pool:
            answer = self._ask(self._owner, PoolTicket(self._task_id, holder, self._pool_position))
        else:
            answer = self._ask(self._owner, ProgressTicket(self._task_id, self._attempt, holder, saves, digest))
        return msgspec.msgpack.decode(answer, type=Ticket) if answer else None

    def _holder(self) -> Address:
        return self._owner if self._is_owned_by_driver else _driver(self._core) or self._owner

    def _ask_holder(self, holder: Address, query: PeerQuery) -> bytes | None:
        """Sends a query to the holder. Returns None if the driver has ended, so that the owner is the holder from now
        on."""
        if (answer := self._ask(holder, query)) is not None:
            return answer
        job_id = self._core.runtime.job_id
        if holder[0] not in self._core.peers.dead:
            raise HolderError("the process that stores the progress did not answer")
        if _process.drivers.get(job_id) != holder:
            raise ProgressError("the progress has no holder: the task's owner has died")
        _process.drivers[job_id] = None
        return None

    def _ask(self, to: Address, query: PeerQuery) -> bytes | None:
        runtime = self._core.runtime
        answer = Answer()
        with runtime.lock:
            if (channel := self._core.peers.link_to(*to)) is None:
                return None
            self._core.peers.ask(channel, query, answer.give)
            runtime.flush()
        while not block(runtime.reactor, answer.waiter, 1.0):
            runtime.check_open()
        result: bytes | None = answer.message
        return result


def _driver(core: Core) -> Address | None:
    job_id = core.runtime.job_id
    if job_id not in _process.drivers:
        job = ask_gcs(core, "finding the job's driver", core.gcs.job, job_id)
        found = None
        if job is not None and job.state is JobState.RUNNING:
            node = ask_gcs(core, "finding the job's driver", core.gcs.node, job.node_id)
            address = node.endpoint if node is not None and node.endpoint.startswith("tcp:") else ""
            session_dir = os.path.dirname(os.path.dirname(core.runtime.raylet_endpoint.removeprefix("unix:")))
            # On another node that socket does not exist, so the link goes through the node's port.
            place = ProcessEndpoint(driver_socket(session_dir, job.driver_worker_id), address, job.node_id)
            found = job.driver_worker_id, format_process_endpoint(place)
        _process.drivers[job_id] = found
    return _process.drivers[job_id]
