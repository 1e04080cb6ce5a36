"""The kinds of faults, and the entries of a schedule, for real and simulated clusters.

Role: pure. `nemeses.py` injects them into real processes, and `sim/cluster/injector.py` into the simulator. Each back
end implements most of the kinds.

A fault fires some time after an *event*. Recovery takes milliseconds, so faults at random times would almost never hit
it. Events name steps of the program, so they keep their meaning while a scenario is shrunk. A suite's faults all count
from the start.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

NETWORK_ACTIONS = ("cut", "reject", "mute", "deafen", "part", "flap", "delay", "lose")


class FaultKind(StrEnum):
    """An action on a target. Suites and reports use these two words. Scenario files and `ftray sim` use the value,
    which joins them with an underscore unless the last column has another name."""

    action: str
    target: str
    about: str
    """What happens to real processes. It is empty if only the simulator has this kind."""
    budget_ms: float | None
    """The target recovery time on an idle machine, without the run time of the interrupted task. None if the fault
    should interrupt nothing or has no target time."""

    def __new__(cls, words: str, about: str = "", budget_ms: float | None = None, name: str = "") -> FaultKind:
        name = name or words.replace(" ", "_").replace("-", "_")
        kind = str.__new__(cls, name)
        kind._value_ = name
        kind.about = about
        kind.budget_ms = budget_ms
        kind.action, kind.target = words.split()
        return kind

    KILL_WORKER = "kill worker", "SIGKILL to a worker that is running a task", 30
    KILL_ACTOR = "kill actor", "SIGKILL to the process of an actor", 50
    KILL_PROCESS = "kill process", "SIGKILL to a worker or an actor, whichever the program has", 50
    KILL_OWNER = "kill owner", "SIGKILL to an actor whose objects others read, in the workload 'owners'", 200
    KILL_NODE = "kill node", "SIGKILL to a node, and so to all of its workers; a new node joins", 200
    KILL_GROUP = "kill group", "SIGKILL to two or more nodes at once; new nodes join"
    KILL_NODES = "kill nodes", "SIGKILL to all nodes except the driver's at once; new nodes join"
    PREEMPT_GROUP = "preempt group", "SIGTERM to two or more nodes at once, and SIGKILL 2 s later; new nodes join"
    PREEMPT_NODES = "preempt nodes", "SIGTERM to all nodes except the driver's, and SIGKILL 2 s later; new nodes join"
    KILL_HEAD = "kill leader", "SIGKILL to the leader, which is restarted", 50, "kill_head"
    KILL_FOLLOWER = "kill follower", "SIGKILL to a follower, which is restarted"
    KILL_DRIVER = "kill driver", "SIGKILL to a driver other than the first", 1000
    FREEZE_WORKER = "freeze worker", "SIGSTOP to a worker that is running a task"
    FREEZE_ACTOR = "freeze actor", "SIGSTOP to the process of an actor"
    FREEZE_NODE = "freeze node", "SIGSTOP to a node, while its workers keep running"
    FREEZE_HEAD = "freeze leader", "SIGSTOP to the leader", 600, "freeze_head"
    FREEZE_FOLLOWER = "freeze follower", "SIGSTOP to a follower"
    RESTART_HEADS = "restart heads", "rolling restart of the heads"
    RESTART_NODES = "restart nodes", "rolling replacement of all nodes except the driver's"
    DRAIN = "drain node", "a new node joins, and a busy node is drained", None, "drain"
    POWER_HEADS = "power heads", "SIGKILL to all heads at once, which are restarted"
    OUTAGE = "cut node", "a node is cut off in both directions", None, "outage"
    CUT_LEADER = "cut leader", "the leader is cut off in both directions", 600
    CUT_FOLLOWER = "cut follower", "a follower is cut off in both directions"
    CUT_DRIVER_NODE = "cut driver-node", "the driver's node is cut off in both directions"
    CUT_HEADS = "cut heads", "all heads are cut off in both directions"
    CUT_ALL = "cut all", "no machine reaches any other"
    REJECT_NODE = "reject node", "packets from and to a node are answered with ICMP errors"
    REJECT_DRIVER_NODE = "reject driver-node", "packets from and to the driver's node are answered with ICMP errors"
    REJECT_HEADS = "reject heads", "packets from and to all heads are answered with ICMP errors"
    REJECT_ALL = "reject all", "all packets between machines are answered with ICMP errors"
    MUTE_NODE = "mute node", "a node can receive but not send"
    MUTE_LEADER = "mute leader", "the leader can receive but not send", 600
    DEAFEN_NODE = "deafen node", "a node can send but not receive"
    DEAFEN_LEADER = "deafen leader", "the leader can send but not receive", 600
    PARTITION = "part node", "two nodes cannot reach each other", None, "partition"
    PART_LEADER = "part leader", "the leader and one other head cannot reach each other", 600
    FLAP_NODE = "flap node", "a node is repeatedly cut off for 0.2 s"
    FLAP_LEADER = "flap leader", "the leader is repeatedly cut off for 0.2 s", 600
    LATENCY = "delay node", "traffic from and to a node is delayed by 50 ms", None, "latency"
    DELAY_LEADER = "delay leader", "traffic from and to the leader is delayed by 50 ms"
    LOSE_NODE = "lose node", "a tenth of the packets from and to a node is lost; TCP retransmits them"
    LOSE_LEADER = "lose leader", "a tenth of the packets from and to the leader is lost; TCP retransmits them"
    LOSE_DRIVER_NODE = "lose driver-node", "a tenth of the packets from and to the driver's node is lost"
    LOSE_HEADS = "lose heads", "a tenth of the packets from and to all heads is lost"
    LOSE_ALL = "lose all", "a tenth of all packets between machines is lost"
    POWER_LOSS = "vanish node", "a node dies without closing its connections; a new node joins", 2000, "power_loss"
    VANISH_LEADER = "vanish leader", "the leader dies without closing its connections, and is restarted", 600
    DISK_FULL = "fill-disk node", "a node's disk is too full to spill objects", None, "disk_full"
    FILL_DISK_LEADER = "fill-disk leader", "the leader's disk is too full for its journal", 600
    MEMORY_FULL = "fill-memory node", "a node runs low on memory and kills workers", None, "memory_full"
    FILL_STORE_NODE = "fill-store node", "a driver occupies 60 % of a node's object store"
    CORRUPT_SPILL = "damage spilled", "one byte of a spilled object is corrupted", None, "corrupt_spill"
    DAMAGE_JOURNAL = "damage journal", "a follower dies and one byte of its journal is corrupted; it is replaced"
    ERASE_JOURNAL = "erase journal", "a follower dies and loses its disk; it is replaced"
    KILL_FORK_SERVER = "kill fork-server"
    KILL_DRIVER_NODE = "kill driver-node", "SIGKILL to the node of a submitted job's driver; a new node joins"
    SIGTERM = "terminate node", "", None, "sigterm"
    OVERLOAD = "overload node", "", None, "overload"
    SLOW_DISK = "slow-disk node", "", None, "slow_disk"
    PARTIAL_WRITES = "fragment all", "", None, "partial_writes"
    HOLD = "hold connections", "", None, "hold"

    def __repr__(self) -> str:
        return repr(self.value)

    @property
    def words(self) -> str:
        return f"{self.action} {self.target}"

    @property
    def takes_group(self) -> bool:
        """Whether the fault takes several spot nodes away at once."""
        return self.action in ("kill", "preempt") and self.target in ("group", "nodes")

    @property
    def lasts(self) -> bool:
        """Whether the real fault has a duration, `for_s`."""
        return self.action in ("freeze", *NETWORK_ACTIONS, "fill-disk", "fill-memory", "fill-store")

    @property
    def layered(self) -> bool:
        """Whether a real cluster's processes have to be started with `layer.py`."""
        return self.action in (*NETWORK_ACTIONS, "vanish", "fill-disk", "fill-memory")


REAL = {kind.words: kind for kind in FaultKind if kind.about}
"""The kinds that can be injected into real processes. `ftray chaos list` prints them."""
ACTIONS = tuple(dict.fromkeys(kind.action for kind in REAL.values()))


def targets_of(action: str) -> tuple[str, ...]:
    """The valid targets of an action on real processes."""
    return tuple(kind.target for kind in REAL.values() if kind.action == action)


INVOLVED = -1
"""A target that stands for the node or worker that the event happened in, else the node that stores most. Among heads
it stands for the leader."""

Event = Literal["start", "pause", "run", "rerun", "fault", "transfer", "send", "receive", "save"]
"""What sets a fault off. The values mean, in order: the program starts; it reaches the pause `step`; the call `step`
starts to run; any call starts to run again, after the previous fault; the previous fault fires; nodes have sent each
other `step` KiB of objects, and the last sender is involved; a process is about to send or to handle a message (see
the searches' `aims.py`); the call `step` starts to save its progress."""
MESSAGE_EVENTS: tuple[Event, ...] = ("send", "receive")

Milliseconds = Annotated[float, Meta(ge=0.0, le=600_000.0)]


class Fault(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """An entry of a schedule. The searches' `injector.py` says what `target`, `other` and `flag` mean for each kind."""

    kind: FaultKind
    after: Event = "start"
    step: int = 0
    delay_ms: Milliseconds = 0.0
    target: Annotated[int, Meta(ge=INVOLVED)] = INVOLVED
    other: Annotated[int, Meta(ge=0)] = 0
    duration_ms: Milliseconds = 0.0
    flag: bool = False
    message: str = ""
    """The type of the message to wait for. If it is empty, `step` selects among the types that are new to the run."""
    count: Annotated[int, Meta(ge=1)] = 1
    """Which message of that type. Without a delay the fault hits before it is written or handled."""
    permanent: bool = False
    """The victim never comes back, if the cluster can do without it. Otherwise the fault ends as usual."""

    def __str__(self) -> str:
        message = f"message {self.count} of {self.message or f'new type {self.step}'}"
        events = {
            "start": "the start",
            "pause": f"pause {self.step}",
            "run": f"step {self.step} starts to run",
            "rerun": "a call starts to run again",
            "fault": "the previous fault",
            "transfer": f"{self.step} KiB have been transferred",
            "send": f"a process sends {message}",
            "receive": f"a process receives {message}",
            "save": f"step {self.step} starts to save its progress",
        }
        target = "" if self.target == INVOLVED else f" of number {self.target}"
        lasts = "for good" if self.permanent else f"for {self.duration_ms:g} ms"
        return f"{self.kind}{target}, {self.delay_ms:g} ms after {events[self.after]}, {lasts}"
