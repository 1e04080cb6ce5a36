"""Fault triggers: watches the calls of a program inside its workers, and holds a chosen call for its fault.

Role: shell. Nodes call `install` (`NodeSpec.hooks`) and workers inherit it; in an existing cluster, workers call it in
a setup hook. They talk to the harness's `Watch` through the files of a directory, which is new for each run.

Rules
- A call costs one `readlink` and one write of a byte, which numbers it. Only a worker's first calls of each function
  are logged, and digests have a budget (`evidence/repeats.py`).
- A detached actor outlives its run, so each call looks up the current one. Without one, the call is left alone.

Rejected: polling the nodes for running tasks (it misses short ones, and the moment between a side effect and its
reply).
"""

from __future__ import annotations

import functools
import hashlib
import os
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import Any, Literal

import msgspec

from ftray.base.wire.messages import ActorCreation, PushTask
from ftray.chaos.aiming import Aim, Site
from ftray.chaos.evidence.observing import observe
from ftray.chaos.evidence.recorder import Recorder
from ftray.chaos.evidence.repeats import RepeatRecorder, is_replayed
from ftray.chaos.faults import FaultKind
from ftray.chaos.harness_errors import guarded
from ftray.chaos.trace import GrowingFile, clock_ms
from ftray.chaos.verdicts.diagnosis import Callee
from ftray.chaos.verdicts.facts import Fact, settled
from ftray.chaos.verdicts.repeats import Repeatable, RepeatComparer
from ftray.features.current_core import get_core
from ftray.owner.features import TaskObserver
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.tasks.records import TaskRecord
from ftray.worker.execution.state import Push

HOOK = "ftray.chaos.scripts.triggers:install"
CURRENT = "calls"
"""The link to the directory of the current run."""
HOLDING = "holding"
"""Calls are held only while this file exists."""
LOGGED_MAX = 20
HOLD_S = 20.0
POLL_S = 0.01
_DIGESTS = msgspec.json.Decoder(Repeatable)


class Call(msgspec.Struct, frozen=True):
    """A line of the log."""

    event: Literal["start", "between", "ran"]
    site: str
    callee: Callee
    pid: int
    node: str
    actor_id: str
    attempt: int
    at_ms: float
    took_ms: float = 0.0
    triggered: bool = False
    last_call: str = ""
    """See `Site`."""


def _append(path: Path, value: Any) -> None:
    with suppress(FileNotFoundError), path.open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(value) + b"\n")


def _counter_of(folder: Path, site: str) -> Path:
    return folder / f"count-{hashlib.sha256(site.encode()).hexdigest()[:16]}"


class _Worker:
    """A worker's side of one run. Raises FileNotFoundError if the harness has removed the directory."""

    def __init__(self, folder: str, node: str) -> None:
        self._folder = Path(folder)
        self._node = node
        self.task = ""
        """The function that has started last."""
        self._unwatched = False
        aims, nodes = msgspec.json.decode((self._folder / "aims").read_bytes(), type=tuple[list[Aim], list[str] | None])
        self._aims = dict(enumerate(aims if nodes is None or node in nodes else ()))
        self._functions: dict[bytes, Callee] = {}
        self._counters: dict[str, FileIO] = {}
        self._logged: Counter[tuple[str, int]] = Counter()
        self._running: dict[bytes, tuple[Call, Aim | None]] = {}
        self._called: dict[bytes, str] = {}
        """The `last_call` of the running calls that have called an actor."""

    def start_task(self, message: PushTask) -> None:
        if message.function_id not in self._functions:
            try:
                first = (self._folder / f"function-{message.function_id.hex()}").read_bytes().partition(b"\n")[0]
                self._functions[message.function_id] = msgspec.json.decode(first, type=Callee)
            except OSError, msgspec.DecodeError:
                if not self._unwatched:
                    _append(self._folder / "facts", Fact("unwatched"))
                self._unwatched = True
                return  # its submitter is not watched, so its limits are unknown
        callee = self._functions[message.function_id]
        self.task = callee.name
        self.start(message, callee.name, callee, "")

    def start(self, message: Push, site: str, callee: Callee, actor_id: str) -> None:
        if (earlier := self._running.get(message.task_id)) is not None and earlier[0].attempt == message.attempt:
            return  # it has waited, and keeps its number and its aim
        if site not in self._counters:
            self._counters[site] = FileIO(_counter_of(self._folder, site), "a")
        self._counters[site].write(b".")
        aim = self._claim(site) if self._aims and not message.attempt else None
        self._logged[site, message.attempt] += 1
        if aim is not None or self._logged[site, message.attempt] <= LOGGED_MAX:
            call = Call(
                "start",
                site,
                callee,
                os.getpid(),
                self._node,
                actor_id,
                message.attempt,
                clock_ms(),
                triggered=aim is not None,
            )
            self._running[message.task_id] = call, aim
            _append(self._folder / "log", call)

    def _claim(self, site: str) -> Aim | None:
        """Each aim fires once: at the first attempt of its call, or of a later one."""
        for index, aim in list(self._aims.items()):
            if aim.name == site and self._counters[site].tell() >= aim.call:
                self._aims.pop(index, None)
                with suppress(FileExistsError):
                    (self._folder / f"claimed-{index}").touch(exist_ok=False)
                    return aim
        return None

    def is_triggered(self, task_id: bytes) -> bool:
        return task_id in self._running and self._running[task_id][1] is not None

    def calls_actor(self, task_id: bytes, method: str) -> None:
        if task_id in self._running:
            call, aim = self._running[task_id]
            self._called[task_id] = method if task_id in self._called else ""
            if aim is not None and aim.before == method == self._called[task_id]:
                self._reach(call, aim, "between")

    def end(self, message: Push) -> None:
        if message.task_id in self._running:
            self._reach(*self._running.pop(message.task_id), "ran", self._called.pop(message.task_id, ""))

    def _reach(self, call: Call, aim: Aim | None, event: str, last_call: str = "") -> None:
        now_ms = clock_ms()
        changes = {"event": event, "at_ms": now_ms, "took_ms": now_ms - call.at_ms, "last_call": last_call}
        _append(self._folder / "log", msgspec.structs.replace(call, **changes))
        if aim is not None and aim.interrupts and aim.kind != FaultKind.KILL_HEAD:
            deadline = time.monotonic() + (aim.duration_ms / 1000 or HOLD_S)
            while time.monotonic() < deadline and (self._folder / HOLDING).exists():
                time.sleep(POLL_S)

    def close(self) -> None:
        for counter in list(self._counters.values()):
            counter.close()


class _Observer(TaskObserver):
    """Passes the events of a process to the current run, and follows the harness from run to run."""

    def __init__(self, root: str, node: str) -> None:
        self._link = os.path.join(root, CURRENT)
        self._node = node
        self._lock = threading.Lock()
        self._folder = ""
        self._worker: _Worker | None = None
        """The worker's record for the run in which the last call started."""
        self._actor: Callee | None = None
        self._submitted: set[tuple[bytes, int]] = set()

    def callee(self) -> str:
        """Names what this process runs. It is empty in a driver."""
        if self._actor is not None:
            return self._actor.name
        return (self._worker and self._worker.task) or ("a task" if self._node else "")

    def is_aimed_at(self, task_id: bytes) -> bool:
        return self._worker is not None and self._worker.is_triggered(task_id)

    def on_task_submitted(self, task: TaskRecord) -> None:
        """Records the function's name and retry limit, which workers lack."""
        if (key := (task.function.function_id, task.retries_left)) not in self._submitted:
            _append(Path(self._link, f"function-{key[0].hex()}"), Callee(task.function.name, retries=key[1]))
            self._submitted.add(key)

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        if (context := current_task.get()) is not None and self._worker is not None:
            self._worker.calls_actor(context.task_id, f"{task.actor.name}.{task.method}")

    def on_actor_starting(self, spec: ActorCreation) -> None:
        self._actor = Callee(spec.class_name, True, spec.max_task_retries, spec.max_restarts, spec.durable)
        if spec.durable:  # in each actor, because an existing cluster's settings cannot be changed
            runtime = get_core().runtime
            runtime.config = msgspec.structs.replace(runtime.config, verify_read_only=1)

    def on_actor_started(self, spec: ActorCreation, instance: Callable[[], Any]) -> None:
        if self._actor is not None:
            self._actor = msgspec.structs.replace(self._actor, replays=is_replayed(spec, type(instance())))

    def on_task_started(self, message: Push) -> None:
        with self._lock, suppress(FileNotFoundError):  # there is no run
            if isinstance(message, PushTask):
                self._current().start_task(message)
            elif self._actor is not None and not message.method.startswith(("__ftray", "__ray")):
                site = f"{self._actor.name}.{message.method}"
                self._current().start(message, site, self._actor, message.actor_id.hex())

    def _current(self) -> _Worker:
        folder = os.readlink(self._link)
        if self._worker is None or folder != self._folder:
            ended = self._worker
            self._worker = _Worker(folder, self._node)
            self._folder = folder
            if ended is not None:
                ended.close()
        return self._worker

    def on_task_ran(self, message: Push, started_s: float, failed: bool) -> None:
        if failed or message.num_returns >= 0 or (self._actor is not None and self._actor.durable):
            self._end(message)

    def on_generator_ended(self, message: Push) -> None:
        self._end(message)

    def _end(self, message: Push) -> None:
        if self._worker is not None:
            self._worker.end(message)


def watch_process(root: str, node: str = "") -> Recorder:
    """Makes this process and its forks record their facts and calls. A driver gives no `node`."""
    observer = _Observer(root, node)
    recorder = Recorder(functools.partial(_append, Path(root, CURRENT, "facts")), observer.callee, guarded)
    recorder.install()  # first, because a call that the other observer holds is killed
    recorder.watch_system()
    report = functools.partial(_append, Path(root, CURRENT, "digests"))
    observe(RepeatRecorder(report, observer.callee, observer.is_aimed_at), guarded)
    observe(observer, guarded)
    return recorder


def install(text: str) -> None:
    """Watches the calls of this node's workers. `text` is the node's name, a colon, and the harness's directory."""
    node, _, root = text.partition(":")
    watch_process(root, node)


class Watch:
    """The harness's side, for the run that starts next. `root` is the directory that `install` was given. The `aims`
    fire only on these `nodes`, unless that is None. A call waits for its fault before it replies; if the aim has a
    duration, it only pauses for so long."""

    def __init__(self, root: str, aims: Sequence[Aim] = (), nodes: list[str] | None = None) -> None:
        self._folder = Path(root, f"{CURRENT}-{os.urandom(6).hex()}")
        self._folder.mkdir()
        (self._folder / "aims").write_bytes(msgspec.json.encode((aims, nodes)))
        (self._folder / HOLDING).touch()
        (self._folder / "link").symlink_to(self._folder)
        (self._folder / "link").replace(Path(root, CURRENT))
        self._log = GrowingFile(self._folder / "log")
        self._facts = GrowingFile(self._folder / "facts")
        self._digests = GrowingFile(self._folder / "digests")
        self._comparer = RepeatComparer()
        self._untaken: list[Fact] = []
        self.calls: list[Call] = []
        self.triggered: list[Call] = []

    def read(self) -> None:
        """Adds the new lines of the log, the facts and the digests."""
        calls = [msgspec.json.decode(line, type=Call) for line in self._log.new_lines()]
        self.calls += calls
        self.triggered += [call for call in calls if call.triggered]
        self._untaken += [msgspec.json.decode(line, type=Fact) for line in self._facts.new_lines()]
        for line in self._digests.new_lines():
            self._comparer.add(_DIGESTS.decode(line))

    def sessions(self) -> list[Fact]:
        """The facts about the sessions that the running driver has begun."""
        self.read()
        return [fact for fact in self._untaken if fact.kind == "session"]

    def facts(self) -> tuple[Fact, ...]:
        """Takes the facts that were recorded since the last call."""
        self.read()
        facts, self._untaken = self._untaken, []
        return settled([*facts, *self._comparer.take_facts()])

    def release(self) -> None:
        """Lets a held call reply."""
        (self._folder / HOLDING).unlink(missing_ok=True)

    def started(self) -> int:
        """The number of calls so far."""
        return sum(path.stat().st_size for path in self._folder.glob("count-*"))

    def sites(self) -> list[Site]:
        """The functions and methods that were called, in the order of their first calls."""
        self.read()
        limits: dict[str, list[Callee]] = {}
        for path in self._folder.glob("function-*"):
            for callee in msgspec.json.Decoder(Callee).decode_lines(path.read_bytes()):
                limits.setdefault(callee.name, []).append(callee)
        by_site: dict[str, list[Call]] = {}
        for call in self.calls:
            by_site.setdefault(call.site, []).append(call)
        return [
            Site(
                name,
                min(limits.get(name, [calls[0].callee]), key=lambda each: (each.retries < 0, each.retries)),
                _counter_of(self._folder, name).stat().st_size,
                statistics.median([call.took_ms for call in calls if call.event == "ran"] or [0.0]),
                max(call.attempt for call in calls),
                statistics.mode([call.last_call for call in calls if call.last_call] or [""]),
            )
            for name, calls in by_site.items()
        ]
