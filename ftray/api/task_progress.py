"""`save_progress` and `load_progress`: values that one attempt of a call leaves for the next.

Role: shell, in the task's worker. An attempt fetches the values of a call once (`progress_client.py`), and then loads
from its own copy. So it reads what it has saved even if the holder had no room, or another attempt saves too.

A value's bytes are a line of JSON and then its pickle. The line names the classes which the value has by value, so that
a later run can substitute its own, and the place in the code that has loaded without a key.

Rejected: an error or the default for a second load without a key. A loop that reloads its own value in each round makes
the same calls as several loops do, so only a warning is right for both.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

import msgspec

from ftray.api.calls.progress_client import HolderClient, HolderError, LocalClient, ProgramClient
from ftray.api.entry import running_core
from ftray.base import system
from ftray.base.serialization.codec import deserialize, dump_inband, serialize
from ftray.exceptions import ProgressError, SerializationError
from ftray.features.checkpoints import class_ids
from ftray.features.core import Core
from ftray.features.progress.values import NO_KEY, Values
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.user_calls import current_call

BYTES_MAX = 2 << 30
KEY_CHARS_MAX = 4096
_READER = "reader"
"""The entry of a value's JSON line with `_CallProgress.reader`."""
_SEVERAL = "several loads"
_RUNNERS = frozenset(("asyncio", "concurrent", "dask", "ftray", "joblib", "threading", "toolz", "trio"))
"""The packages whose code calls a user's function."""


class _Process:
    def __init__(self) -> None:
        self.lock = system.Lock()


_process = system.process_local(_Process)


class _CallProgress:
    """The progress of one user call in this attempt."""

    def __init__(self, core: Core | None, context: TaskContext, call: str) -> None:
        kind = HolderClient if core is not None and core.execution is not None else LocalClient
        self.client = ProgramClient(context, call) if core is None else kind(core, context, call)
        self.reader = ""
        """The place of this attempt's only load without a key, or `_SEVERAL`."""
        self._task_name = context.function_name
        self._warned: set[str] = set()
        self.values = Values()
        try:
            self.values = self.client.fetch()
        except HolderError as error:
            self.warn("unreadable", f"the saved progress cannot be read, so the call starts again: {error}")

    def warn(self, topic: str, text: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            self.client.warn(f"{self._task_name} {topic}", f"In the task {self._task_name}, {text}")


def save_progress(value: Any, *, key: str | None = None) -> None:
    """Saves a value for later attempts of the calling task, and returns when the loss of its node would not lose it.

    The value replaces the earlier one of its `key`, which names one of several loops, and is dropped when the task
    ends. Each call that `ftray.util` runs in a batch has its own values. With `checkpoint=True` a later run of the job
    gets them too. If the driver's node has no room, the driver logs a warning and the task goes on; a retry then gets
    the values of the last save that had room.

    Raises SerializationError if the value cannot be pickled or contains references, ProgressError outside a task or
    above 2 GiB, and TypeError or ValueError unless the key is a non-empty string. The earlier value then stays.
    """
    name = _encode_key("save_progress", key)
    progress = _progress_of_caller("save_progress")
    data = _pack(value, progress.reader if key is None else "")
    with _process.lock:
        progress.values.set(name, data)
        try:
            progress.client.send(progress.values, name)
        except HolderError as error:
            progress.warn(
                f"unsafe {_place_of(sys._getframe(1))}",
                f"the progress could not be saved safely: {error}. The task continues, but a retry would repeat the "
                "work since the last save that succeeded",
            )


def load_progress(default: Any = None, *, key: str | None = None) -> Any:
    """The value that the calling task saved last under `key`, in this or an earlier attempt, or else `default`.

    All loads without a key share one value, so the driver logs a warning if that value may be another loop's.

    Raises ProgressError outside a task, and TypeError or ValueError unless the key is a non-empty string.
    """
    name = _encode_key("load_progress", key)
    progress = _progress_of_caller("load_progress")
    caller = sys._getframe(1)
    if key is None:
        progress.reader = _SEVERAL if progress.reader else _place_of(caller)
    if (data := progress.values.by_key.get(name)) is None:
        return default
    value, saved_for = _unpack(data)
    if key is None and (
        progress.reader == _SEVERAL or saved_for not in ("", progress.reader) or _is_reached_in_loop(caller)
    ):
        progress.warn(
            f"shared {_place_of(caller)}",
            f"load_progress ({caller.f_code.co_filename}, line {caller.f_lineno}) returns a value that may be another "
            "loop's, because the task can load its progress more than once without a key. Give each loop its own "
            "key= in load_progress and save_progress. A loop that reloads its own value on purpose may use any key",
        )
    return value


def _encode_key(function: str, key: object) -> bytes:
    if key is None:
        return NO_KEY
    if not isinstance(key, str):
        raise TypeError(f"the key of {function} must be a string that names a loop, such as 'fold 3', not {key!r:.80}")
    if not 0 < len(key) <= KEY_CHARS_MAX:
        raise ValueError(f"the key of {function} must have 1 to {KEY_CHARS_MAX:,} characters, not {len(key):,}")
    return key.encode(errors="surrogatepass")


def _progress_of_caller(function: str) -> _CallProgress:
    core = None
    if (context := current_task.get()) is None or not hasattr(context, "ask_program"):
        core = running_core()
        core.runtime.check_entry()
        context = _running_task(core, function)
    call = current_call(context)
    holder = call or context
    if getattr(holder, "progress", None) is None:
        name = "" if call is None else call.name()
        with _process.lock:
            if getattr(holder, "progress", None) is None:
                holder.progress = _CallProgress(core, context, name)
    progress: _CallProgress = holder.progress
    return progress


def _running_task(core: Core, function: str) -> TaskContext:
    context = current_task.get()
    if context is not None and hasattr(context, "pool_position"):
        return context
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
    return context


def _pack(value: Any, reader: str) -> bytes:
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
    if reader:
        names[_READER] = reader
    pickled = dump_inband(value) if checked.buffers else checked.inband  # Arrays stay writable.
    return b"\n".join((msgspec.json.encode(names), pickled))


def _unpack(data: bytes) -> tuple[Any, str]:
    """The value, and the `reader` of the attempt that has saved it."""
    end = data.index(b"\n")
    names = msgspec.json.decode(data[:end], type=dict[str, str])
    reader = names.pop(_READER, "")
    pickled = bytearray(memoryview(data)[end + 1 :])
    class_ids.replace_ids(pickled, class_ids.current_ids(names, ()))
    return deserialize(pickled), reader


# --- the code that loads progress without a key -----------------------------------------------------------------------


def _place_of(caller: FrameType) -> str:
    """Names the lines that lead to a call, in a way that edits of other functions do not change."""
    return " ".join(f"{x.f_code.co_qualname}+{x.f_lineno - x.f_code.co_firstlineno}" for x in _user_frames(caller))


def _is_reached_in_loop(caller: FrameType) -> bool:
    """Whether a loop leads to the call, so that an earlier attempt may have made it for another round."""
    return any(map(_is_in_loop, _user_frames(caller)))


def _user_frames(caller: FrameType) -> Iterator[FrameType]:
    yield caller
    frame = caller.f_back
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] not in _RUNNERS:
        yield frame
        frame = frame.f_back


def _is_in_loop(frame: FrameType) -> bool:
    for step in dis.get_instructions(frame.f_code):
        if step.opname == "PUSH_EXC_INFO" and sys.version_info >= (3, 12):
            break  # The exception handlers follow, which jump back without being loops.
        if "JUMP_BACKWARD" in step.opname and "NO_INTERRUPT" not in step.opname:
            if step.argval <= frame.f_lasti <= step.offset:
                return True
    return False
