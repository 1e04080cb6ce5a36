"""The table of faults: each kind, its targets and its recovery budget.

Role: pure. Suites are validated against it, and `ftray chaos list` prints it. `nemeses.py` implements the faults.
Budgets assume an idle machine and exclude the run time of the interrupted task.
"""

from __future__ import annotations

from typing import NamedTuple


class FaultType(NamedTuple):
    """A kind of fault on a kind of target."""

    about: str
    budget_ms: float | None = None
    """The target recovery time; None if the fault should interrupt nothing or has no target time."""
    lasts: bool = False
    """Whether it has a duration, `for_s`."""
    layered: bool = False
    """Whether the cluster's processes have to be started with `layer.py`."""


def _layered(about: str, budget_ms: float | None = None) -> FaultType:
    return FaultType(about, budget_ms, lasts=True, layered=True)


FAULT_TYPES: dict[tuple[str, str], FaultType] = {
    ("kill", "worker"): FaultType("SIGKILL to a worker that is running a task", 30),
    ("kill", "actor"): FaultType("SIGKILL to the process of an actor", 50),
    ("kill", "process"): FaultType("SIGKILL to a worker or an actor, whichever the program has", 50),
    ("kill", "owner"): FaultType("SIGKILL to an actor whose objects others read, in the workload 'owners'", 200),
    ("kill", "node"): FaultType("SIGKILL to a node, and so to all of its workers; a new node joins", 200),
    ("kill", "leader"): FaultType("SIGKILL to the leader, which is restarted", 50),
    ("kill", "follower"): FaultType("SIGKILL to a follower, which is restarted"),
    ("kill", "driver"): FaultType("SIGKILL to a driver other than the first", 1000),
    ("freeze", "worker"): FaultType("SIGSTOP to a worker that is running a task", lasts=True),
    ("freeze", "actor"): FaultType("SIGSTOP to the process of an actor", lasts=True),
    ("freeze", "node"): FaultType("SIGSTOP to a node, while its workers keep running", lasts=True),
    ("freeze", "leader"): FaultType("SIGSTOP to the leader", 600, lasts=True),
    ("freeze", "follower"): FaultType("SIGSTOP to a follower", lasts=True),
    ("restart", "heads"): FaultType("rolling restart of the heads"),
    ("restart", "nodes"): FaultType("rolling replacement of all nodes except the driver's"),
    ("drain", "node"): FaultType("a new node joins, and a busy node is drained"),
    ("power", "heads"): FaultType("SIGKILL to all heads at once, which are restarted"),
    ("cut", "node"): _layered("a node is cut off in both directions"),
    ("cut", "leader"): _layered("the leader is cut off in both directions", 600),
    ("cut", "follower"): _layered("a follower is cut off in both directions"),
    ("cut", "driver-node"): _layered("the driver's node is cut off in both directions"),
    ("cut", "heads"): _layered("all heads are cut off in both directions"),
    ("cut", "all"): _layered("no machine reaches any other"),
    ("reject", "node"): _layered("packets from and to a node are answered with ICMP errors"),
    ("reject", "driver-node"): _layered("packets from and to the driver's node are answered with ICMP errors"),
    ("reject", "heads"): _layered("packets from and to all heads are answered with ICMP errors"),
    ("reject", "all"): _layered("all packets between machines are answered with ICMP errors"),
    ("mute", "node"): _layered("a node can receive but not send"),
    ("mute", "leader"): _layered("the leader can receive but not send", 600),
    ("deafen", "node"): _layered("a node can send but not receive"),
    ("deafen", "leader"): _layered("the leader can send but not receive", 600),
    ("part", "node"): _layered("two nodes cannot reach each other"),
    ("part", "leader"): _layered("the leader and one other head cannot reach each other", 600),
    ("flap", "node"): _layered("a node is repeatedly cut off for 0.2 s"),
    ("flap", "leader"): _layered("the leader is repeatedly cut off for 0.2 s", 600),
    ("delay", "node"): _layered("traffic from and to a node is delayed by 50 ms"),
    ("delay", "leader"): _layered("traffic from and to the leader is delayed by 50 ms"),
    ("lose", "node"): _layered("a tenth of the packets from and to a node is lost; TCP retransmits them"),
    ("lose", "leader"): _layered("a tenth of the packets from and to the leader is lost; TCP retransmits them"),
    ("lose", "driver-node"): _layered("a tenth of the packets from and to the driver's node is lost"),
    ("lose", "heads"): _layered("a tenth of the packets from and to all heads is lost"),
    ("lose", "all"): _layered("a tenth of all packets between machines is lost"),
    ("vanish", "node"): FaultType("a node dies without closing its connections; a new node joins", 2000, False, True),
    ("vanish", "leader"): FaultType(
        "the leader dies without closing its connections, and is restarted", 600, False, True
    ),
    ("fill-disk", "node"): _layered("a node's disk is too full to spill objects"),
    ("fill-disk", "leader"): _layered("the leader's disk is too full for its journal", 600),
    ("fill-memory", "node"): _layered("a node runs low on memory and kills workers"),
    ("fill-store", "node"): FaultType("a driver occupies 60 % of a node's object store", lasts=True),
    ("damage", "spilled"): FaultType("one byte of a spilled object is corrupted"),
    ("damage", "journal"): FaultType("a follower dies and one byte of its journal is corrupted; it is replaced"),
    ("erase", "journal"): FaultType("a follower dies and loses its disk; it is replaced"),
}
"""The faults, by (kind, target)."""

KINDS = tuple(dict.fromkeys(kind for kind, _ in FAULT_TYPES))


def targets_of(kind: str) -> tuple[str, ...]:
    """The valid targets of a kind."""
    return tuple(target for each, target in FAULT_TYPES if each == kind)
