"""Reports what the program does in this interpreter, as facts.

Role: shell. `Recorder` is a `TaskObserver`. The simulator reports the changes to files to it. A simulated
interpreter has many processes, so all that is kept here is kept by pid.
"""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

from ftray.api import lifecycle
from ftray.base import system
from ftray.base.origins import origin_of
from ftray.base.wire.messages import ActorCreation, PushActorTask
from ftray.chaos.evidence import variables
from ftray.chaos.evidence.observing import Guard, observe
from ftray.chaos.evidence.own_code import is_users
from ftray.chaos.evidence.stand_in import StandIn
from ftray.chaos.verdicts.facts import Fact, Kind
from ftray.exceptions import FtrayError, GetTimeoutError
from ftray.features.current_core import get_core
from ftray.owner.features import TaskObserver
from ftray.owner.tasks.records import TaskRecord
from ftray.worker.execution.state import Push

FILES_MAX = 1_000
SNAPSHOTS_FIRST = 8
"""Variables are compared after each of this many first calls in a process, and then whenever the number of calls has
doubled."""
WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_PICKLING = ("__getstate__", "__setstate__", "__reduce__", "__reduce_ex__")
_CHANGES = {
    "open": 0,
    "os.rename": 1,
    "os.link": 1,
    "os.remove": 0,
    "os.truncate": 0,
    "os.mkdir": 0,
    "sqlite3.connect": 0,
}
"""Audit events, and which of their arguments is the path."""
_EXTERNAL = {
    "socket.connect": "opens network connections", "subprocess.Popen": "starts processes",
    "os.system": "starts processes",
}  # fmt: skip


@dataclass
class _Watched:
    """A function or an actor's class in one process, and its variables before its first call."""

    root: object
    before: variables.Snapshot
    instance: Callable[[], Any] | None = None
    instance_digest: int = 0
    calls: int = 0
    method_calls: Counter[str] = field(default_factory=Counter)
    running: dict[bytes, int] = field(default_factory=dict)
    """The instance's digest at the start of each running call that is examined, by task id."""


class Recorder(TaskObserver):
    """Records the side effects of the program's calls in one process. `callee` names the function or actor of the
    running process, and `name_of` gives a submitted task the same name."""

    def __init__(
        self,
        emit: Callable[[Fact], None],
        callee: Callable[[], str],
        guard: Guard,
        compares_variables: bool = True,
        name_of: Callable[[TaskRecord], str] = lambda task: task.function.name,
    ) -> None:
        self._name_of = name_of
        self._emit = emit
        self._callee = callee
        self._guard = guard
        self._compares_variables = compares_variables
        self._known: set[tuple[Kind, str, str]] = set()
        self._files = 0
        self._watched: dict[tuple[int, bytes], _Watched] = {}
        self._timed_out: set[int] = set()

    def add(self, kind: Kind, what: str = "", callee: str | None = None, offset: int = 0) -> None:
        key = kind, self._callee() if callee is None else callee, what.encode("utf-8", "replace").decode()
        if key not in self._known:
            self._known.add(key)
            self._files += kind == "file"
            self._emit(Fact(*key, offset))

    def install(self) -> None:
        """Starts to record, in this process and its forks."""
        observe(self, self._guard)
        lifecycle.after_init.append(self._guard(self._on_init))
        add = self._guard(self.add)

        def timed_out(error: GetTimeoutError, *args: Any, **kwargs: Any) -> None:
            """Libraries that are built on the public interface raise it too, and they reach no observer."""
            FtrayError.__init__(error, *args, **kwargs)
            add("deadline")

        GetTimeoutError.__init__ = timed_out  # type: ignore[method-assign,assignment]

    # --- calls and waits ----------------------------------------------------------------------------------------------

    def _on_init(self) -> None:
        if (session := lifecycle.current_session()) is None:
            return
        if session._ftray_printer is None:
            self.add("unforwarded")
        core = get_core()
        self.add("session", f"{core.runtime.job_id.hex()} {core.runtime.namespace}")
        if core.checkpoints is not None:
            self.add("resumable")

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        if not task.method.startswith("__"):
            self.add("keyed" if task.idempotency_key else "call", f"{task.actor.name}.{task.method}")

    def on_task_submitted(self, task: TaskRecord) -> None:
        self.add("task", self._name_of(task))
        if task.options.copies > 1:
            self.add("copied", callee=self._name_of(task))
        if task.options.accept_differences:
            self.add("sampler", callee=self._name_of(task))

    def on_checkpointed_call(self, task: TaskRecord) -> None:
        self.add("checkpointed", callee=self._name_of(task))

    def on_attempts_differed(self, task: TaskRecord) -> None:
        self.add("differs", callee=self._name_of(task))

    def on_wait_ended(self, timed_out: bool) -> None:
        pid = system.getpid()
        if timed_out != (pid in self._timed_out):
            self._timed_out ^= {pid}
            self._emit(Fact("timeout" if timed_out else "waited", self._callee()))

    def watch_sleeps(self) -> None:
        """Starts to record the calls of `time.sleep`. The simulator has put a stand-in there already."""
        current: Any = time.sleep
        stand_in = current if isinstance(current, StandIn) else StandIn("time", "sleep", current)
        sleep = stand_in.target
        slept = self._guard(self._slept)

        def watched(seconds: float, /) -> None:
            slept(sys._getframe(2))  # beyond the stand-in
            sleep(seconds)

        stand_in.target = watched
        vars(time)["sleep"] = stand_in

    def _slept(self, caller: FrameType) -> None:
        """A driver that sleeps may be giving its calls the time to finish."""
        in_main = system.current_thread() is system.main_thread()
        if in_main and not self._callee() and is_users(caller.f_code.co_filename):
            self.add("deadline")

    def on_read_only_write(self, name: str, attributes: Sequence[str]) -> None:
        for attribute in attributes:
            self.add("read_only", attribute, name)

    # --- variables ----------------------------------------------------------------------------------------------------

    def on_function_loaded(self, function_id: bytes, function: object) -> None:
        if self._compares_variables:
            self._watched[system.getpid(), function_id] = _Watched(function, variables.Snapshot(function))

    def on_actor_started(self, spec: ActorCreation, instance: Callable[[], Any]) -> None:
        if not self._compares_variables:
            return
        cls = type(instance())
        before = variables.Snapshot(cls)
        self._watched[system.getpid(), b""] = _Watched(cls, before, instance, variables.instance_digest(instance()))
        if spec.durable:
            self.add("durable")
        if get_core().runtime.detached:
            self.add("detached")
        for name in _PICKLING:
            if is_users(getattr(getattr(getattr(cls, name, None), "__code__", None), "co_filename", "<frozen ")):
                self.add("pickling", name)

    def on_task_started(self, message: Push) -> None:
        watched = self._watched.get((system.getpid(), b""))
        if watched is not None and watched.instance is not None and isinstance(message, PushActorTask):
            watched.method_calls[message.method] += 1
            if _is_examined(watched.method_calls[message.method]) and message.num_returns >= 0:
                watched.running[message.task_id] = variables.instance_digest(watched.instance())

    def on_task_ran(self, message: Push, started_s: float, failed: bool) -> None:
        self._compare_variables(message)
        if isinstance(message, PushActorTask):
            self._compare_instance(message)

    def _compare_instance(self, message: PushActorTask) -> None:
        watched = self._watched.get((system.getpid(), b""))
        if watched is not None and watched.instance is not None and message.task_id in watched.running:
            is_same = watched.running.pop(message.task_id) == variables.instance_digest(watched.instance())
            self.add("unchanged" if is_same else "state", f"{self._callee()}.{message.method}")

    def on_generator_ended(self, message: Push) -> None:
        self._compare_variables(message)

    def _compare_variables(self, message: Push) -> None:
        watched = self._watched.get((system.getpid(), getattr(message, "function_id", b"")))
        if watched is None:
            return
        watched.calls += 1
        if not _is_examined(watched.calls):
            return
        now = variables.Snapshot(watched.root)
        for name in now.changed_since(watched.before):
            self.add("variable", name)
        if now.draws_random:
            self.add("random")
        if watched.instance is not None and variables.instance_digest(watched.instance()) != watched.instance_digest:
            self.add("state")

    # --- files and the world outside ----------------------------------------------------------------------------------

    def changes(self, path: str, appends: bool = False) -> None:
        """The file at this absolute path is about to be changed."""
        if self._files < FILES_MAX and not path.startswith("/dev/null") and os.path.basename(path) != ":memory:":
            size = 0
            with suppress(OSError, ValueError):
                size = os.stat(path).st_size if appends else 0
            self.add("file", path, offset=size)

    def watch_system(self) -> None:
        """Starts to record what the program does through the operating system. It is for real processes only."""
        handle = self._guard(self._audited)

        def hook(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _CHANGES or event in _EXTERNAL:
                if (event != "open" or arguments[2] & WRITES) and _is_programs(sys._getframe().f_back):
                    handle(event, arguments)

        sys.addaudithook(hook)

    def _audited(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EXTERNAL:
            self.add("external", _EXTERNAL[event])
        elif isinstance(path := arguments[_CHANGES[event]], str | bytes | os.PathLike):
            with suppress(FileNotFoundError):  # The working directory is gone.
                self.changes(os.path.abspath(os.fsdecode(path)), event == "open" and bool(arguments[2] & os.O_APPEND))


def _is_examined(call_number: int) -> bool:
    return call_number <= SNAPSHOTS_FIRST or call_number.bit_count() == 1


def _is_programs(frame: FrameType | None) -> bool:
    """Whether the program or one of its libraries has made this call, and not ftray or the import system."""
    while frame is not None:
        path = frame.f_code.co_filename
        if origin_of(path) == "ftray" or path.startswith("<frozen importlib"):
            return False
        if origin_of(path) != "standard":
            return True
        frame = frame.f_back
    return False
