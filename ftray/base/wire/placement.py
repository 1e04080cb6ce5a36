"""Placement constraints of a task, actor or bundle: node affinity and label selectors.

Role: pure. `Where` has requirements (`hard`, and a node that is not `soft`) and preferences. A scheduler filters nodes
with `allows`, then prefers the feasible ones that pass `prefers`, if any. `Awaited` is here because the
scheduler shares it with the messages too.
"""

from collections.abc import Collection, Mapping
from typing import NewType

import msgspec

from ftray.base.wire.text import is_text
from ftray.base.wire.values import Amounts, Count
from ftray.exceptions import UsageValueError

IN = 0
NOT_IN = 1
EXISTS = 2
ABSENT = 3
NODE_ID_LABELS = ("ftray.io/node-id", "ray.io/node-id")
"""Labels that every node has, with its id in hexadecimal."""
DRIVER_NODE_LABEL = "ftray.io/driver-node"
LAUNCH_LABEL, TYPE_LABEL = "ftray.io/launch-id", "ftray.io/node-type"
"""Labels of every node that the autoscaler has launched."""
SCALE_DOWN = "autoscaler: "
"""Starts the reason of each drain that the autoscaler asks for. It is stored, so it cannot change."""
DEVICE_VARIABLES = {
    "TPU": "TPU_VISIBLE_CHIPS",
    "neuron_cores": "NEURON_RT_VISIBLE_CORES",
    "HPU": "HABANA_VISIBLE_MODULES",
    "NPU": "ASCEND_RT_VISIBLE_DEVICES",
    "TTNPU": "TT_VISIBLE_DEVICES",
    "RBLN": "RBLN_DEVICES",
    "MBLT": "QBRUNTIME_VISIBLE_DEVICES",
    "FURIOSA": "FURIOSA_DEVICES",
}
"""For each kind of numbered accelerator but GPUs, the variable that limits its libraries to some devices."""


def is_driver_node(labels: Mapping[str, str]) -> bool:
    """Whether this is the private node of a driver. It gets only work that names it by node affinity."""
    return DRIVER_NODE_LABEL in labels


def labels_of(node_id: bytes, given: Mapping[str, str]) -> dict[str, str]:
    """All labels of a node; `given` are its startup labels."""
    return {**dict.fromkeys(NODE_ID_LABELS, node_id.hex()), **given}


class LabelRule(msgspec.Struct, array_like=True, frozen=True):
    """A condition on one label."""

    key: str
    how: int
    values: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not is_text(text := " ".join((self.key, *self.values))):
            raise UsageValueError(f"a label and its values must be valid UTF-8 text, not {text!r}")

    def holds(self, labels: Mapping[str, str]) -> bool:
        value = labels.get(self.key)
        if self.how == EXISTS:
            return value is not None
        if self.how == ABSENT:
            return value is None
        return (value in self.values) is (self.how == IN)

    def __str__(self) -> str:
        if self.how in (EXISTS, ABSENT):
            return f"{self.key} {'is' if self.how == EXISTS else 'is not'} there"
        return f"{self.key} {'is' if self.how == IN else 'is not'} {' or '.join(self.values)}"


SPILLS = LabelRule("ftray.io/spills", ABSENT)
"""A preference that every node meets. It marks a request that leaves its preferred node while that is busy."""


class Where(msgspec.Struct, array_like=True, frozen=True):
    """Required and preferred nodes and labels."""

    node: bytes = b""
    soft: bool = False
    """The node is only preferred. Without a node, it marks an actor that spreads."""
    hard: tuple[LabelRule, ...] = ()
    preferred: tuple[LabelRule, ...] = ()

    @property
    def spreads(self) -> bool:
        """Whether nodes with GPUs are as good as any, also for an actor that needs none."""
        return self.soft and not self.node

    @property
    def spills(self) -> bool:
        return SPILLS in self.preferred

    def names(self, node_id: bytes) -> bool:
        """Whether the constraints ask for this very node, by affinity or by the label of its id."""
        wanted = (rule.values for rule in self.hard if rule.how == IN and rule.key in NODE_ID_LABELS)
        return node_id == self.node or any(node_id.hex() in values for values in wanted)

    def allows(self, node_id: bytes, labels: Mapping[str, str]) -> bool:
        """Whether the node meets the requirements."""
        if self.node and not self.soft and node_id != self.node:
            return False
        return all(rule.holds(labels) for rule in self.hard)

    def prefers(self, node_id: bytes, labels: Mapping[str, str]) -> bool:
        """Whether the node is preferred over other allowed nodes."""
        if self.node and self.soft and node_id != self.node:
            return False
        return all(rule.holds(labels) for rule in self.preferred)

    def without(self, node_ids: Collection[str]) -> Where:
        """Returns these constraints with some nodes ruled out by their hexadecimal ids."""
        rule = LabelRule(NODE_ID_LABELS[0], NOT_IN, tuple(node_ids))
        return msgspec.structs.replace(self, hard=(*self.hard, rule))

    def __str__(self) -> str:
        """The requirements, for error messages."""
        asked = [f"it is node {self.node.hex()}"] if self.node and not self.soft else []
        return " and ".join([*asked, *(f"its label {rule}" for rule in self.hard)])


class RoomWanted(msgspec.Struct, array_like=True, frozen=True):
    """Work that waits for a node."""

    resources: Amounts
    where: Where | None
    count: Count


Awaited = NewType("Awaited", int)
"""What a blocked worker waits for, which tells its node whether starting more tasks could help."""
AWAITS_ANYTHING = Awaited(0)
AWAITS_RUNNING = Awaited(1)
"""The result of another process's task that is running."""
AWAITS_CALL = Awaited(2)
"""The worker waits for its own actor call, which may wait for other tasks to call too."""
BLOCKED_MIN = 8
"""A node never holds work back for fewer blocked workers."""
