"""`save_progress` and `load_progress`: a value that one attempt of a task leaves for the next.

Role: shell, in the task's worker. `wire/progress_queries.py` has the protocol. The saved bytes are a line of JSON
that names the classes which the value has by value, so that a later run can substitute its own, and then its pickle.
The keeper gets a line before them, with the basis of a checkpointed task (`progress_evidence.py`) in hex.
"""

from __future__ import annotations

import itertools
import os
from typing import Any

import msgspec

from ftray import system
from ftray.api.entry import running_core
from ftray.api.gcs_queries import ask_gcs
from ftray.checkpoints import class_ids
from ftray.exceptions import FtrayError, ProgressError, SerializationError
from ftray.gcs.state.tables import JobState
from ftray.serialization.codec import deserialize, dump_inband, serialize
from ftray.wire.peer_messages import PeerQuery
from ftray.wire.process_endpoints import ProcessEndpoint, driver_socket, format_process_endpoint
from ftray.wire.progress_queries import PART_BYTES, LoadProgress, Part, ProgressTurn, SaveProgress, Turn
from ftray.worker.core import Core
from ftray.worker.runtime.context import TaskContext, current_task
from ftray.worker.runtime.waiting import Answer, block

BYTES_MAX = 2 << 30
Address = tuple[bytes, str]


class _Process:
    def __init__(self) -> None:
        self.lock = system.Lock()
        self.serials = itertools.count()
        self.drivers: dict[bytes, Address | None] = {}
        """By job; None if it has ended."""
        self.local: dict[bytes, bytearray] = {}


_process = system.process_local(_Process)


def save_progress(value: Any) -> None:
    """Saves a value for later attempts of the calling task, and returns when the loss of its node would not lose it.

    It replaces the task's earlier value, and is dropped when the task ends. With `checkpoint=True` a later run of the
    job gets it too. The call has no effect in an attempt that a newer one has replaced.

    Raises SerializationError if the value cannot be pickled or contains references, and ProgressError outside a task,
    above 2 GiB, or if the driver's node has no space. The earlier value then stays.
    """
    core, context = _running_task("save_progress")
    data = _pack(value)
    if core.execution is None:
        _local(core, context)[:] = data
        return
    with _process.lock:
        while not _save(core, context, data):
            pass


def load_progress(default: Any = None) -> Any:
    """The value that the calling task saved last, in this or an earlier attempt; `default` if there is none.

    Raises ProgressError outside a task.
    """
    core, context = _running_task("load_progress")
    data: bytearray | None = _local(core, context).copy() if core.execution is None else None
    while data is None:
        data = _load(core, context)
    return _unpack(data) if data else default


def _running_task(function: str) -> tuple[Core, TaskContext]:
    core, context = running_core(), current_task.get()
    core.runtime.check_entry()
    if (worker := core.worker_state) is not None and worker.actor_id:
        raise ProgressError(f"{function} is for tasks, not actors: an actor keeps its state with durable=True")
    running = core.execution.state.running if core.execution is not None else context
    if context is None or running is None or running.task_id != context.task_id:
        raise ProgressError(
            f"{function} must be called by a task. In a thread that a task starts, call it through "
            "contextvars.copy_context().run"
        )
    task = core.task_manager.table.by_id.get(context.task_id) if core.execution is None else running
    if getattr(task, "num_returns", 0) < 0:
        raise ProgressError(
            f"{function} is not for generators: a retry must yield all items again, from the first. Call a task for "
            "each part of the work, or return a list"
        )
    return core, context


def _local(core: Core, context: TaskContext) -> bytearray:
    """In local mode."""
    with core.runtime.lock:
        core.task_manager.on_end[context.task_id] = lambda failed: _process.local.pop(context.task_id, None)
        return _process.local.setdefault(context.task_id, bytearray())


def _pack(value: Any) -> bytes:
    checked = serialize(value, "progress")
    if checked.refs:
        raise SerializationError(
            "the progress contains an ObjectRef or an actor's handle, which may not outlive this attempt: save the "
            "values themselves, and look actors up by name"
        )
    if checked.size > BYTES_MAX:
        raise ProgressError(
            f"the progress has {checked.size:,} bytes, and the limit is {BYTES_MAX:,}: write it to shared storage, and "
            "save its path"
        )
    names = class_ids.known_names(class_ids.ids_in(checked.inband))
    pickled = dump_inband(value) if checked.buffers else checked.inband  # Arrays stay writable.
    return b"\n".join((msgspec.json.encode(names), pickled))


def _unpack(data: bytearray) -> Any:
    end = data.index(b"\n")
    names = msgspec.json.decode(data[:end], type=dict[str, str])
    del data[: end + 1]
    class_ids.replace_ids(data, class_ids.current_ids(names, ()))
    return deserialize(data)


def _save(core: Core, context: TaskContext, data: bytes) -> bool:
    """False if the keeper has ended."""
    keeper, turn = _turn(core, context, saves=True)
    if turn is None:
        return True
    basis = b""
    if turn.checkpoint is not None:
        from ftray.api.progress_evidence import commit_basis  # Only jobs with checkpoints import their modules.

        basis = commit_basis(core, turn.checkpoint[0])
    rank, count = (*turn.rank, next(_process.serials)), -(-len(data) // PART_BYTES)
    for index in range(count):
        part = data[index * PART_BYTES : (index + 1) * PART_BYTES]
        if not index:
            part = b"%s\n%s" % (basis.hex().encode(), part)
        answer = _ask(
            core, keeper, SaveProgress(context.task_id, _owner(core), rank, index, count, part, turn.checkpoint)
        )
        if answer is None:
            return _on_keeper_gone(core, keeper)
        if answer:
            raise ProgressError(f"the progress was not saved, because its keeper cannot store it: {answer.decode()}")
    return True


def _load(core: Core, context: TaskContext) -> bytearray | None:
    """None if the keeper has ended, or the value has changed meanwhile."""
    keeper, turn = _turn(core, context, saves=False)
    data, first, index = bytearray(), None, 0
    while first is None or index < first.count:
        answer = _ask(
            core, keeper, LoadProgress(context.task_id, _owner(core), index, turn.checkpoint if turn else None)
        )
        if answer is None:
            _on_keeper_gone(core, keeper)
            return None
        part = msgspec.msgpack.decode(answer, type=Part)
        if part.error:
            raise ProgressError(f"the saved progress cannot be read: {part.error}")
        first, index = first or part, index + 1
        if (part.rank, part.count) != (first.rank, first.count):
            return None
        data += part.data
    if not data:
        return data
    basis = bytes.fromhex(data[: (end := data.index(b"\n"))].decode())
    del data[: end + 1]
    if not first.rank and turn is not None and turn.checkpoint is not None:  # It is from the file of an earlier run.
        from ftray.api.progress_evidence import holds

        return data if holds(core, turn.checkpoint[0], basis) else bytearray()
    return data


def _owner(core: Core) -> Address:
    assert core.execution is not None
    peer = core.execution.runner.current()[0].peer
    return peer.worker_id, peer.endpoint


def _turn(core: Core, context: TaskContext, saves: bool) -> tuple[Address, Turn | None]:
    assert core.execution is not None
    owner = _owner(core)
    keeper = owner if core.execution.runner.current()[0].peer.is_driver else _driver(core) or owner
    answer = _ask(core, owner, ProgressTurn(context.task_id, context.attempt, keeper, saves))
    if answer is None and owner[0] not in core.peers.dead:
        raise _too_old()
    return keeper, msgspec.msgpack.decode(answer, type=Turn) if answer else None


def _driver(core: Core) -> Address | None:
    job_id = core.runtime.job_id
    if job_id not in _process.drivers:
        job, found = ask_gcs(core, "finding the job's driver", core.gcs.job, job_id), None
        if job is not None and job.state is JobState.RUNNING:
            node = ask_gcs(core, "finding the job's driver", core.gcs.node, job.node_id)
            address = node.endpoint if node is not None and node.endpoint.startswith("tcp:") else ""
            session_dir = os.path.dirname(os.path.dirname(core.runtime.raylet_endpoint.removeprefix("unix:")))
            # On another node that socket does not exist, so the link goes through the node's port.
            place = ProcessEndpoint(driver_socket(session_dir, job.driver_worker_id), address, job.node_id)
            found = job.driver_worker_id, format_process_endpoint(place)
        _process.drivers[job_id] = found
    return _process.drivers[job_id]


def _on_keeper_gone(core: Core, keeper: Address) -> bool:
    if keeper[0] not in core.peers.dead:
        raise _too_old()
    if _process.drivers.get(core.runtime.job_id) != keeper:
        raise ProgressError("the progress has no keeper: the task's owner has died")
    _process.drivers[core.runtime.job_id] = None
    return False


def _too_old() -> FtrayError:
    return ProgressError("the task's owner or driver keeps no progress: it is exiting, or runs an earlier release")


def _ask(core: Core, to: Address, query: PeerQuery) -> bytes | None:
    runtime, answer = core.runtime, Answer()
    with runtime.lock:
        if (channel := core.peers.link_to(*to)) is None:
            return None
        core.peers.ask(channel, query, answer.give)
        runtime.flush()
    while not block(runtime.reactor, answer.waiter, 1.0):
        runtime.check_open()
    result: bytes | None = answer.message
    return result
