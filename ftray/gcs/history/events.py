"""The events of a cluster's history, and the ids of faults.

Role: pure data. A *fault* has an id that every observer can derive by itself, and that travels with each loss and
recovery it causes. Losses and their outcomes are *counted* events: those of one kind, fault and owner are merged.

Rule: the heads store events, so fields are only added, with defaults, and a reader tolerates unknown kinds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind

EXAMPLES_MAX = 5
NAME_CHARS_MAX = 200
MESSAGE_CHARS_MAX = 500

INFO = "info"
WARNING = "warning"
ERROR = "error"
LOST = "lost"
RECOVERED = "recovered"
FAILED = "failed"
RELEASED = "released"


class Counted(NamedTuple):
    """The meaning of a counted kind. `effect` is the loss itself, or one of its three outcomes."""

    subject: str
    effect: str
    phrase: str


COUNTED = {
    "tasks_interrupted": Counted("tasks", LOST, "interrupted"),
    "tasks_retried": Counted("tasks", RECOVERED, "retried and finished"),
    "tasks_failed": Counted("tasks", FAILED, "failed for good"),
    "tasks_hit_again": Counted("tasks", RELEASED, "interrupted again by a later fault"),
    "tasks_cancelled": Counted("tasks", RELEASED, "no longer needed"),
    "objects_lost": Counted("objects", LOST, "lost"),
    "objects_found": Counted("objects", RECOVERED, "recovered from a copy"),
    "objects_reconstructed": Counted("objects", RECOVERED, "reconstructed"),
    "objects_failed": Counted("objects", FAILED, "lost for good"),
    "objects_hit_again": Counted("objects", RELEASED, "lost again by a later fault"),
    "objects_released": Counted("objects", RELEASED, "no longer needed"),
    "actors_interrupted": Counted("actors", LOST, "interrupted"),
    "actors_restarted": Counted("actors", RECOVERED, "restarted"),
    "actors_failed": Counted("actors", FAILED, "dead for good"),
    "actors_parked": Counted("actors", FAILED, "parked"),
    "actors_hit_again": Counted("actors", RELEASED, "interrupted again by a later fault"),
    "actors_released": Counted("actors", RELEASED, "no longer needed"),
    "groups_interrupted": Counted("groups", LOST, "interrupted"),
    "groups_rescheduled": Counted("groups", RECOVERED, "rescheduled"),
    "groups_removed": Counted("groups", RELEASED, "removed"),
    "drivers_lost": Counted("drivers", LOST, "lost"),
    "drivers_restarted": Counted("drivers", RECOVERED, "restarted"),
    "drivers_failed": Counted("drivers", FAILED, "dead for good"),
    "drivers_hit_again": Counted("drivers", RELEASED, "lost again by a later fault"),
    "drivers_released": Counted("drivers", RELEASED, "no longer needed"),
}
"""The last kind with a subject and an effect is the usual one."""
NOUNS = {"tasks": "task", "objects": "object", "actors": "actor", "groups": "placement group", "drivers": "driver"}

FAULTS = {
    "head_lost": ERROR,
    "node_dead": ERROR,
    "node_drained": INFO,
    "node_draining": INFO,
    "node_fenced": WARNING,
    "node_suspect": WARNING,
    "leader_changed": WARNING,
    "driver_died": ERROR,
    "worker_out_of_memory": ERROR,
    "actor_parked": ERROR,
    "actor_died": ERROR,
    "worker_crashed": ERROR,
    "task_timed_out": ERROR,
}
"""The kinds that report a fault, with their severity. The first that an incident has gives it its title."""

ENDS_OF_NODES = frozenset(("node_dead", "head_lost", "node_drained", "node_left"))
JOB_KINDS = ("job_started", "job_finished", "job_failed")
_SEVERITIES = {
    **FAULTS,
    **{kind: {LOST: WARNING, FAILED: ERROR}.get(each.effect, INFO) for kind, each in COUNTED.items()},
    "job_failed": ERROR,
    "events_dropped": WARNING,
    "attempts_differed": WARNING,
}


class Error(msgspec.Struct, frozen=True):
    """An exception, as text."""

    type: str
    message: str
    traceback: str = ""
    task_id: str = ""
    """For a driver's uncaught exception, the task that it came from."""

    @classmethod
    def clipped(cls, kind: str, message: str, traceback: str, traceback_chars_max: int, task_id: str = "") -> Error:
        return cls(clip(kind, NAME_CHARS_MAX), clip(message), clip(traceback, traceback_chars_max), task_id)

    def headline(self) -> str:
        return f"{self.type}: {self.message}" if self.message else self.type


class Example(msgspec.Struct, frozen=True, omit_defaults=True):
    """One of the things that a counted event is about. An outcome says where it happened, and how long it took."""

    id: bytes
    name: str
    node_id: bytes = b""
    after_s: float | None = None


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    """Something that happened at `time_s`, in Unix time on the observer's clock, or from then until `until_s`."""

    time_s: float
    kind: str
    message: str = ""
    """The event's text. It is empty for counted kinds, whose message follows from the count and the examples."""
    fault: str = ""
    node_id: bytes = b""
    worker_id: bytes = b""
    """The worker that the event is about. In the counted events of tasks and objects, this and `node_id` are those of
    their owner."""
    job_id: bytes = b""
    actor_id: bytes = b""
    count: int = 1
    until_s: float = 0.0
    examples: tuple[Example, ...] = ()
    error: Error | None = None


class FailedTask(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task or actor call that has failed for good. `node_id`, `worker_id` and `pid` are of its last attempt."""

    task_id: bytes
    name: str
    job_id: bytes
    owner_id: bytes
    attempts: int
    end_s: float
    error: Error
    start_s: float | None = None
    actor_id: bytes = b""
    node_id: bytes = b""
    worker_id: bytes = b""
    pid: int = 0
    fault: str = ""


def severity_of(kind: str) -> str:
    return _SEVERITIES.get(kind, INFO)


def clip(text: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
    """Valid UTF-8 of a bounded length. The middle is cut, since the end of a traceback matters most."""
    if len(text) > chars_max:
        head = chars_max // 3
        text = f"{text[:head]} [...] {text[head + 7 - chars_max :]}"
    return text.encode("utf-8", "backslashreplace").decode()


# --- faults -----------------------------------------------------------------------------------------------------------


def node_fault(node_id: bytes, incarnation: int) -> str:
    """The silence, drain or death of one incarnation of a node."""
    return f"node:{node_id.hex()}:{incarnation}"


def worker_fault(worker_id: bytes) -> str:
    """The death of a worker or driver, on a node that lives on."""
    return f"worker:{worker_id.hex()}"


def actor_fault(actor: ActorRecord, fault_of_node: Callable[[bytes], str]) -> str:
    """The fault that ended an actor's previous incarnation. Empty if the program ended it."""
    kind = actor.kind
    cause = actor.cause
    if cause is None:
        return ""
    if kind is DeathKind.CREATION_FAILED and actor.failed_loads:  # The attempts are one fault, named after the first.
        return f"actor:{actor.actor_id.hex()}:{actor.incarnation - actor.failed_loads}"
    if kind in (DeathKind.NODE_DIED, DeathKind.DRAINED) or (kind is DeathKind.OWNER_DIED and cause.what == "node"):
        return fault_of_node(id_in(cause.node_id))
    died = kind is DeathKind.WORKER_DIED or (kind is DeathKind.KILLED and actor.state is not ActorState.DEAD)
    if cause.worker_id and (died or (kind is DeathKind.OWNER_DIED and (cause.signal or cause.exit_code))):
        return worker_fault(id_in(cause.worker_id))
    if died or kind in (DeathKind.CREATION_FAILED, DeathKind.UNSCHEDULABLE):
        return f"actor:{actor.actor_id.hex()}:{actor.incarnation - 1}"
    return ""


def id_in(text: str) -> bytes:
    """An id from a cause of death, where the GCS accepts any text."""
    try:
        return bytes.fromhex(text)
    except ValueError:
        return b""
