"""Scheduling strategies, which select the nodes for tasks and actors. Names and arguments match Ray's.

Role: validated user input. `placing.py` converts it to the wire form.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal

from ftray.base.wire.placement import ABSENT, EXISTS, IN, NOT_IN, LabelRule
from ftray.exceptions import UsageTypeError, UsageValueError

if TYPE_CHECKING:
    from ftray.api.placement_groups import PlacementGroup


class _Match:
    """A condition on the value of a label."""

    how = IN

    def __init__(self, *values: str) -> None:
        if not values:
            raise UsageValueError(f"{type(self).__name__} needs at least one value")
        for value in values:
            if not isinstance(value, str):
                raise UsageTypeError(f"label values must be strings, not {value!r}")
        self.values = values

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and getattr(other, "values", ()) == self.values

    def __hash__(self) -> int:
        return hash((type(self), self.values))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(map(repr, self.values))})"


class In(_Match):
    """The label has one of these values."""


class NotIn(_Match):
    """The label is absent or has none of these values."""

    how = NOT_IN


class Exists(_Match):
    """The label is present."""

    how = EXISTS

    def __init__(self) -> None:
        self.values = ()


class DoesNotExist(Exists):
    """The label is absent."""

    how = ABSENT


class NodeAffinitySchedulingStrategy:
    """Runs on the node with this id (`ftray.nodes()`, `get_runtime_context().get_node_id()`). If that node is dead or
    could never run it, the task or actor fails; with `soft` it runs on another node instead. With
    `_spill_on_unavailable` it also does so while that node is busy."""

    def __init__(
        self, node_id: str, soft: bool, _spill_on_unavailable: bool = False, _fail_on_unavailable: bool = False
    ) -> None:
        if _fail_on_unavailable:
            raise UsageValueError("ftray has no _fail_on_unavailable: work waits for its node; use a timeout in `get`")
        if _spill_on_unavailable and not soft:
            raise UsageValueError("_spill_on_unavailable lets work run on another node, which needs soft=True")
        self.spills = bool(_spill_on_unavailable)
        try:
            known = len(bytes.fromhex(str(node_id))) > 0
        except ValueError:
            known = False
        if not known:
            raise UsageValueError(f"node_id must be the id of a node, in hexadecimal, not {node_id!r}")
        if not isinstance(soft, bool):
            raise UsageTypeError(f"soft must be a bool, not {soft!r}")
        self.node_id = str(node_id)
        self.soft = soft

    def __repr__(self) -> str:
        return f"NodeAffinitySchedulingStrategy({self.node_id!r}, soft={self.soft})"


class NodeLabelSchedulingStrategy:
    """Runs on a node whose labels match all of `hard`, preferring one that also matches `soft`.

    `NodeLabelSchedulingStrategy({"region": In("us", "eu"), "gpu": Exists()}, soft={"disk": In("ssd")})`
    """

    def __init__(self, hard: Mapping[str, Any] | None, *, soft: Mapping[str, Any] | None = None) -> None:
        self.hard = _conditions({} if hard is None else hard, "hard")
        self.soft = _conditions(soft or {}, "soft")
        if not self.hard and not self.soft:
            raise UsageValueError("a NodeLabelSchedulingStrategy needs conditions: hard={...} or soft={...}")

    def __repr__(self) -> str:
        return f"NodeLabelSchedulingStrategy({self.hard!r}, soft={self.soft!r})"


def _conditions(given: Any, what: str) -> dict[str, _Match]:
    if not isinstance(given, Mapping):
        raise UsageTypeError(f"{what} must be a dict of labels and conditions, not {given!r}")
    for key, match in given.items():
        if not isinstance(key, str) or not key:
            raise UsageValueError(f"the name of a label in {what} must be a non-empty string, not {key!r}")
        if not isinstance(match, _Match):
            raise UsageValueError(
                f"{what}[{key!r}] must be In(...), NotIn(...), Exists() or DoesNotExist(), not {match!r}"
            )
    return dict(given)


class Bundles:
    """The base of `PlacementGroup`, by which modules below it recognize one."""

    __slots__ = ()


class PlacementGroupSchedulingStrategy:
    """Runs in a placement group: in any bundle, or in the one with the given index. With
    `placement_group_capture_child_tasks`, children without their own strategy run in the group too. A group of None
    opts out of any placement group, even a capturing one. "default" is the same as no strategy.

    A `placement_group_bundle_index` of -1 means any bundle.
    """

    def __init__(
        self,
        placement_group: PlacementGroup | Literal["default"] | None,
        placement_group_bundle_index: int = -1,
        placement_group_capture_child_tasks: bool | None = None,
    ) -> None:
        if placement_group not in (None, "default") and not isinstance(placement_group, Bundles):
            raise UsageValueError(f"placement_group must be a PlacementGroup or None, not {placement_group!r}")
        index = placement_group_bundle_index
        if isinstance(index, bool) or not isinstance(index, int) or index < -1:
            raise UsageValueError(f"placement_group_bundle_index must be an index, or -1 for any bundle, not {index!r}")
        bundles = placement_group.bundle_count if isinstance(placement_group, Bundles) else 0
        if index >= bundles:
            raise UsageValueError(
                f"placement_group_bundle_index {index} is out of range: the placement group has {bundles} bundles"
            )
        self.placement_group: Any = placement_group
        self.placement_group_bundle_index = index
        self.placement_group_capture_child_tasks = placement_group_capture_child_tasks

    def __repr__(self) -> str:
        return f"PlacementGroupSchedulingStrategy({self.placement_group!r}, {self.placement_group_bundle_index})"


def rules_of(conditions: Mapping[str, _Match]) -> tuple[LabelRule, ...]:
    """Converts conditions to the wire form."""
    return tuple(LabelRule(key, match.how, match.values) for key, match in conditions.items())


def rules_of_selector(selector: Any, what: str = "label_selector") -> tuple[LabelRule, ...]:
    """Parses `label_selector={"region": "us", "zone": "!b", "disk": "in(ssd, nvme)", "owner": "!in(a, b)"}`.

    Raises TypeError or ValueError, naming the entry.
    """
    if not isinstance(selector, Mapping):
        raise UsageTypeError(f"{what} must be a dict of labels and values, not {selector!r}")
    rules = []
    for key, value in selector.items():
        if not isinstance(key, str) or not key or not isinstance(value, str):
            raise UsageTypeError(f"{what} must be a dict of strings, not {{{key!r}: {value!r}}}")
        text = value.strip()
        how = NOT_IN if text.startswith("!") else IN
        text = text.removeprefix("!").strip()
        values: tuple[str, ...] = (text,)
        if text.startswith("in(") and text.endswith(")"):
            values = tuple(each.strip() for each in text[3:-1].split(","))
        if not all(each and not set(each) & set("(),!") for each in values):
            raise UsageValueError(
                f"{what}[{key!r}] is {value!r}: write 'value', '!value', 'in(value, value)' or '!in(value, value)'"
            )
        rules.append(LabelRule(key, how, values))
    return tuple(rules)
