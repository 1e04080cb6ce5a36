"""Resource requests of tasks and actors, and the resource ledger of a node.

Role: pure. `parse_resources` validates a user's options into a mapping of names to amounts. `ResourceSet` is that
mapping in fixed point, immutable and hashable, so that equal requests can share one queue. `NodeResources` tracks one
node's total and free resources.

Rules:
- Amounts are stored as integer multiples of 1/10,000. Float sums drift (ten times 0.1 CPU is not one CPU), and a node
  that drifts would permanently run one task too few or too many.
- Finer amounts are rounded down, so that three requests for 1/3 fit into one.
- An amount of zero has no entry, so equal requests are equal sets.
- Free plus held always equals the total. Releasing more than is held raises, because it can only be a bug.
- Free may be negative: a worker that wakes up in `get` takes its CPU back even if it is in use (`force_allocate`). New
  requests wait until it is positive again.

Rejected: `decimal` (20 times slower, and its precision is a per-thread setting); a vector with one column per known
name (custom names come and go; a request has one or two entries).
"""

from __future__ import annotations

import math
from collections.abc import ItemsView, Mapping
from numbers import Real
from typing import Any, Final

from ftray.exceptions import UsageTypeError
from ftray.raylet.scheduling.devices import Devices

UNITS_PER_ONE: Final = 10_000
"""Fixed-point units in one CPU, one GPU, one byte of memory."""

_FLOAT_ERROR_UNITS: Final = 1e-6
"""This tolerance absorbs the float error in 0.57 or 0.1 + 0.2, but no digit that a user would write."""

AMOUNT_MAX: Final = 1 << 60
"""More than this of anything is a mistake (an exbibyte of memory)."""

CPU: Final = "CPU"
GPU: Final = "GPU"
MEMORY: Final = "memory"
_RESERVED: Final = {CPU: "num_cpus", GPU: "num_gpus", MEMORY: "memory"}


class ResourceAccountingError(RuntimeError):
    """A caller bug: it allocated resources that were not free, or released ones that were not held."""


def parse_resources(
    num_cpus: float | None = None,
    num_gpus: float | None = None,
    memory: float | None = None,
    resources: Mapping[str, float] | None = None,
) -> dict[str, float]:
    """Validates a user's request or node resources. Returns amounts by name: `CPU`, `GPU`, `memory`, custom ones.

    Amounts are rounded down to 1/10,000, and `memory` to bytes. None and zero have no entry. The caller applies
    defaults. Raises TypeError for non-numbers (bool included) or a bad mapping. Raises ValueError for amounts that are
    negative, not finite, too large or between 0 and 1/10,000, for a fractional GPU count above one, and for names that
    are empty, not UTF-8, or have their own option.
    """
    amounts: dict[str, float] = {}
    if num_cpus is not None:
        amounts[CPU] = _amount("num_cpus", num_cpus)
    if num_gpus is not None:
        gpus = _amount("num_gpus", num_gpus)
        if gpus > 1 and gpus != int(gpus):
            raise ValueError(f"num_gpus={num_gpus!r}: above 1, GPUs are allocated whole; request {math.ceil(gpus)}")
        amounts[GPU] = gpus
    if memory is not None:
        amounts[MEMORY] = whole_bytes(_checked("memory", memory))
    if resources is not None:
        if not isinstance(resources, Mapping):
            raise UsageTypeError(
                f"resources must be a dict of names to amounts, like {{'disk': 1}}, not {type(resources).__name__}"
            )
        for name, value in resources.items():
            if not isinstance(name, str):
                raise UsageTypeError(f"resources: a name must be a string, not {name!r}")
            if not name.strip():
                raise ValueError("resources: a name is empty")
            try:
                name.encode()
            except UnicodeEncodeError:
                raise ValueError(f"resources: a name must be valid UTF-8 text, not {name!r}") from None
            if name in _RESERVED:
                raise ValueError(f"resources[{name!r}]: use the option {_RESERVED[name]} for it")
            amounts[name] = _amount(f"resources[{name!r}]", value)
    return {name: amount for name, amount in amounts.items() if amount}


def _checked(what: str, value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, Real):
        raise UsageTypeError(f"{what} must be a number, not {value!r} ({type(value).__name__})")
    number: Any = value
    try:
        amount = float(number)
    except OverflowError:
        amount = float(AMOUNT_MAX if number > 0 else -AMOUNT_MAX)
    if math.isnan(amount) or amount == math.inf:
        raise ValueError(f"{what}={value!r} is not a finite number")
    if amount < 0:
        raise ValueError(f"{what}={value!r} is negative")
    if amount >= AMOUNT_MAX:
        raise ValueError(f"{what} is too large: {amount:.4g} (the limit is 2**60)")
    return amount


def whole_bytes(amount: float) -> float:
    """A checked amount of memory, rounded down to bytes. A request for less than one byte is for one."""
    if amount.is_integer():
        return amount
    return float(max(1, _to_units(amount) // UNITS_PER_ONE))


def _amount(what: str, value: Any) -> float:
    amount = _checked(what, value)
    units = _to_units(amount)
    if not units and amount * UNITS_PER_ONE > _FLOAT_ERROR_UNITS:
        raise ValueError(
            f"{what}={value!r} is finer than 1/{UNITS_PER_ONE:,}, the smallest step, and would reserve nothing: "
            f"use 0, or at least {1 / UNITS_PER_ONE}"
        )
    return units / UNITS_PER_ONE


def _to_units(amount: float) -> int:
    """The fixed point of a checked amount, rounded down unless only float error keeps it below the next unit."""
    scaled = amount * UNITS_PER_ONE
    nearest = round(scaled)
    return nearest if abs(scaled - nearest) <= max(_FLOAT_ERROR_UNITS, scaled * 1e-15) else math.floor(scaled)


class ResourceSet:
    """Amounts by name in fixed-point units. Immutable and hashable; has no zero entries."""

    __slots__ = ("_hash", "units")

    units: dict[str, int]
    """Units by name. Shared: do not modify."""

    def __init__(self, units: Mapping[str, int]) -> None:
        self.units = {name: amount for name, amount in units.items() if amount}
        self._hash = hash(frozenset(self.units.items()))

    @classmethod
    def of(cls, amounts: Mapping[str, float]) -> ResourceSet:
        """Builds a set from amounts by name, as `parse_resources` returns them or a peer sends them.

        Raises TypeError or ValueError, naming the entry, for amounts that are not finite numbers of zero or more,
        between 0 and 1/10,000 or too large, and for names that are not strings.
        """
        units: dict[str, int] = {}
        for name, value in amounts.items():
            if not isinstance(name, str) or not name:
                raise UsageTypeError(f"a resource's name must be a string that is not empty, not {name!r}")
            units[name] = _to_units(_amount(name, value))
        return cls(units)

    def amounts(self) -> dict[str, float]:
        """Amounts by name, in whole CPUs, GPUs, bytes."""
        return {name: units / UNITS_PER_ONE for name, units in self.units.items()}

    def items(self) -> ItemsView[str, int]:
        return self.units.items()

    def __bool__(self) -> bool:
        return bool(self.units)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ResourceSet) and self.units == other.units

    def __hash__(self) -> int:
        return self._hash

    def __repr__(self) -> str:
        return f"ResourceSet({self.amounts()})"


class NodeResources:
    """One node's total and free resources. Mutable; one instance per node.

    GPUs are also numbered devices: a GPU request fits only if suitable devices are free.
    """

    def __init__(self, total: ResourceSet) -> None:
        self._total = dict(total.units)
        self._available = dict(total.units)
        self.gpus = Devices.counted(total.units.get(GPU, 0))
        """The lease scheduler allocates and releases these."""

    @property
    def total(self) -> dict[str, float]:
        return {name: units / UNITS_PER_ONE for name, units in self._total.items()}

    @property
    def available(self) -> dict[str, float]:
        """Amounts by name that are free; negative where workers that woke up took theirs back."""
        return {name: units / UNITS_PER_ONE for name, units in self._available.items()}

    def total_units(self, name: str) -> int:
        """The total units of a resource, free or not."""
        return self._total.get(name, 0)

    def free_units(self, name: str) -> int:
        return self._available.get(name, 0)

    def fits(self, request: ResourceSet) -> bool:
        """Whether the request could be allocated now."""
        available = self._available
        for name, units in request.units.items():  # a loop: half the time of all() over a generator
            if available.get(name, 0) < units:
                return False
        return GPU not in request.units or self.gpus.fits(request.units[GPU])

    def feasible(self, request: ResourceSet) -> bool:
        """Whether the request could be allocated if nothing else were held."""
        return all(self._total.get(name, 0) >= units for name, units in request.units.items())

    def fits_beside(self, request: ResourceSet, reserved: ResourceSet) -> bool:
        """Whether the request could be allocated now and leave enough of the same resources for `reserved`."""
        available = self._available
        for name, units in request.units.items():
            if available.get(name, 0) < units + reserved.units.get(name, 0):
                return False
        return GPU not in request.units or self.gpus.fits(request.units[GPU], reserved.units.get(GPU, 0))

    def short(self, request: ResourceSet) -> dict[str, int]:
        """Units by name that would have to come free before the request fits; empty if it does."""
        available = self._available
        short = {
            name: units - available.get(name, 0)
            for name, units in request.units.items()
            if available.get(name, 0) < units
        }
        if GPU in request.units and GPU not in short and not self.gpus.fits(request.units[GPU]):
            short[GPU] = self.gpus.shortfall(request.units[GPU])  # enough in total, but split across devices
        return short

    def allocate(self, request: ResourceSet) -> None:
        """Takes the request. Raises ResourceAccountingError if it does not fit."""
        if not self.fits(request):
            raise ResourceAccountingError(f"allocated resources that are not free: {self.missing(request)}")
        self.force_allocate(request)

    def force_allocate(self, request: ResourceSet) -> None:
        """Takes the request whether or not it fits; `available` may become negative until others release."""
        available = self._available
        for name, units in request.units.items():
            available[name] = available.get(name, 0) - units

    def release(self, request: ResourceSet) -> None:
        """Releases the request. Raises ResourceAccountingError, and changes nothing, if that much is not held."""
        available = self._available
        total = self._total
        for name, units in request.units.items():
            if available.get(name, 0) + units > total.get(name, 0):
                raise ResourceAccountingError(
                    f"released {_show(name, units)} that is not held: "
                    f"{_show(name, available.get(name, 0))} of {_show(name, total.get(name, 0))} is free"
                )
        for name, units in request.units.items():
            if name in total or available[name] + units:
                available[name] += units
            else:
                del available[name]  # the last of a resource that the node has lost meanwhile

    def change_total(self, units: Mapping[str, int], sign: int) -> None:
        """Adds (`sign` 1) or removes (-1) units of these resources; allocations stay."""
        for name, amount in units.items():
            total = self._total.get(name, 0) + sign * amount
            available = self._available.get(name, 0) + sign * amount
            if total:
                self._total[name] = total
            else:
                self._total.pop(name, None)
            if available or total:
                self._available[name] = available
            else:
                self._available.pop(name, None)

    def missing(self, request: ResourceSet) -> str:
        """Explains why the request cannot be allocated, or returns ''.

        Reports only the infeasible resources if there are any, else those that are not free now.
        """
        never = [
            f"{_show(name, units)} requested, the node has {_show_bare(name, self._total.get(name, 0))} in total"
            if self._total.get(name, 0)
            else f"{_show(name, units)} requested, the node has none"
            for name, units in request.units.items()
            if self._total.get(name, 0) < units
        ]
        if never:
            return "; ".join(never)
        if GPU in request.units and self._available.get(GPU, 0) >= request.units[GPU] and not self.fits(request):
            return f"{_show(GPU, request.units[GPU])} requested, but the free amount is spread over several devices"
        return "; ".join(
            f"{_show(name, units)} requested, {_show_bare(name, max(0, self._available.get(name, 0)))} of "
            f"{_show_bare(name, self._total[name])} free"
            for name, units in request.units.items()
            if self._available.get(name, 0) < units
        )


def _show_bare(name: str, units: int) -> str:
    if name == MEMORY and abs(units) >= UNITS_PER_ONE << 10:
        power = min((abs(units) // UNITS_PER_ONE).bit_length() - 1, 60) // 10
        return f"{units / UNITS_PER_ONE / 1024**power:.4g} {'KMGTPE'[power - 1]}iB"
    return f"{units / UNITS_PER_ONE:.12g}" + (" B" if name == MEMORY else "")


def _show(name: str, units: int) -> str:
    return f"{_show_bare(name, units)} {name}"
