"""The table of faults: each kind, its targets and its recovery budget.

Role: pure. Suites are validated against it, and `ftray chaos list` prints it. `nemeses.py` implements the faults.
Budgets assume an idle machine and exclude the run time of the interrupted task.
"""

from __future__ import annotations

from typing import NamedTuple


class Hit(NamedTuple):
    """A kind of fault on a kind of target."""

    about: str
    budget_ms: float | None = None
    """The target recovery time; None if the fault should interrupt nothing or has no target time."""
    lasts: bool = False
    """Whether it has a duration, `for_s`."""
    layered: bool = False
    """Whether the cluster's processes have to be started with `layer.py`."""


def _layered(about: str, budget_ms: float | None = None) -> Hit:
    return Hit(about, budget_ms, lasts=True, layered=True)


HITS: dict[tuple[str, str], Hit] = {
    ("kill", "worker"): Hit("SIGKILL to a worker in the middle of a task", 30),
    ("kill", "actor"): Hit("SIGKILL to the process of an actor", 50),
    ("kill", "process"): Hit("either of these two, as the program has them", 50),
    ("kill", "owner"): Hit("SIGKILL to an actor whose objects others read, in the workload 'owners'", 200),
    ("kill", "node"): Hit("SIGKILL to a node, and so to all of its workers; a new one joins", 200),
    ("kill", "leader"): Hit("SIGKILL to the head that leads, which is started again", 50),
    ("kill", "follower"): Hit("SIGKILL to a head that does not lead, which is started again"),
    ("kill", "driver"): Hit("SIGKILL to a program that uses the cluster beside the workload", 1000),
    ("freeze", "worker"): Hit("SIGSTOP to a worker in the middle of a task", lasts=True),
    ("freeze", "actor"): Hit("SIGSTOP to the process of an actor", lasts=True),
    ("freeze", "node"): Hit("SIGSTOP to a node, while its workers run on", lasts=True),
    ("freeze", "leader"): Hit("SIGSTOP to the head that leads", 600, lasts=True),
    ("freeze", "follower"): Hit("SIGSTOP to a head that does not lead", lasts=True),
    ("restart", "heads"): Hit("each head is stopped and started again, one after the other"),
    ("restart", "nodes"): Hit("each node but the workload's own is stopped, and a new one joins"),
    ("drain", "node"): Hit("a new node joins, and one that is at work is drained"),
    ("power", "heads"): Hit("SIGKILL to all heads at once, which are started again"),
    ("cut", "node"): _layered("nothing leaves or reaches a node"),
    ("cut", "leader"): _layered("nothing leaves or reaches the head that leads", 600),
    ("cut", "follower"): _layered("nothing leaves or reaches a head that does not lead"),
    ("cut", "driver-node"): _layered("nothing leaves or reaches the workload's own node"),
    ("cut", "heads"): _layered("nothing leaves or reaches any head"),
    ("cut", "all"): _layered("no machine reaches any other"),
    ("reject", "node"): _layered("packets from and to a node are answered with ICMP errors"),
    ("reject", "driver-node"): _layered("packets from and to the workload's own node are answered with ICMP errors"),
    ("reject", "heads"): _layered("packets from and to all heads are answered with ICMP errors"),
    ("reject", "all"): _layered("all packets between machines are answered with ICMP errors"),
    ("mute", "node"): _layered("nothing leaves a node, and all reaches it"),
    ("mute", "leader"): _layered("nothing leaves the head that leads, and all reaches it", 600),
    ("deafen", "node"): _layered("nothing reaches a node, and all leaves it"),
    ("deafen", "leader"): _layered("nothing reaches the head that leads, and all leaves it", 600),
    ("part", "node"): _layered("a node and one other do not hear each other"),
    ("part", "leader"): _layered("the head that leads and one other do not hear each other", 600),
    ("flap", "node"): _layered("a node is cut off for 0.2 s, again and again"),
    ("flap", "leader"): _layered("the head that leads is cut off for 0.2 s, again and again", 600),
    ("delay", "node"): _layered("what a node sends, and what is sent to it, comes 50 ms later"),
    ("delay", "leader"): _layered("what the head that leads sends, and what is sent to it, comes 50 ms later"),
    ("lose", "node"): _layered("a tenth of what a node sends or gets is lost, and sent again by TCP"),
    ("lose", "leader"): _layered("a tenth of what the head that leads sends or gets is lost, and sent again by TCP"),
    ("lose", "driver-node"): _layered("a tenth of the packets from and to the workload's own node is lost"),
    ("lose", "heads"): _layered("a tenth of the packets from and to all heads is lost"),
    ("lose", "all"): _layered("a tenth of all packets between machines is lost"),
    ("vanish", "node"): Hit("a node's machine is gone, no connection is closed; a new one joins", 2000, False, True),
    ("vanish", "leader"): Hit("the machine of the head that leads is gone, and comes back", 600, False, True),
    ("fill-disk", "node"): _layered("the disk of a node has no room for objects"),
    ("fill-disk", "leader"): _layered("the disk of the head that leads has no room for its journal", 600),
    ("fill-memory", "node"): _layered("a node sees that its memory is short, and ends workers"),
    ("fill-store", "node"): Hit("a program takes 60 % of a node's object store, and keeps it", lasts=True),
    ("damage", "spilled"): Hit("a byte changes of an object that is on a node's disk"),
    ("damage", "journal"): Hit("a head that does not lead dies, and a byte of its journal changes; it is replaced"),
    ("erase", "journal"): Hit("a head that does not lead dies, and its disk is lost; it is replaced"),
}
"""The faults, by (kind, target)."""

KINDS = tuple(dict.fromkeys(kind for kind, _ in HITS))


def targets_of(kind: str) -> tuple[str, ...]:
    """The valid targets of a kind."""
    return tuple(target for each, target in HITS if each == kind)
