"""Assigns numbered GPUs to leases, so that only fractional requests share a device.

Role: pure. `Devices` tracks the free part of each device, in the fixed-point units of `resources.py`. There is one for
the node's GPUs, and one per placement group for the GPUs that its bundles hold here and offer to their leases.

Rules:
- Whole devices are exclusive. A fraction comes from the fullest device on which it fits, so fractions gather on few
  devices and whole ones stay free.
- Ties go to the lowest number, so that the same program sees the same devices each time.
- A request may not fit although enough is free in total (halves of two devices are not a whole one): see `fits`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

ONE: Final = 10_000
"""A whole device, in units."""

type Share = tuple[tuple[int, int], ...]
"""The devices of one lease: pairs of device number and units."""


class Devices:
    """An allocator of whole and fractional devices. `capacities`: the capacity of each device by number."""

    __slots__ = ("_free", "_capacities")

    def __init__(self, capacities: Mapping[int, int]) -> None:
        self._capacities = dict(capacities)
        self._free = dict(capacities)

    @classmethod
    def counted(cls, units: int) -> Devices:
        """Devices for this many units, numbered from 0; the last may be fractional."""
        return cls({number: min(ONE, units - start) for number, start in enumerate(range(0, units, ONE))})

    def fits(self, units: int, reserved: int = 0) -> bool:
        """Whether the units could be taken now, after setting `reserved` units aside."""
        if not reserved:
            return self.choose(units) is not None
        kept = self.choose(reserved)
        if kept is None:
            return False  # any fraction taken now could be the one that the reservation needs
        for number, amount in kept:
            self._free[number] -= amount
        fits = self.choose(units) is not None
        for number, amount in kept:
            self._free[number] += amount
        return fits

    def shortfall(self, units: int) -> int:
        """The fewest units that must be freed before the request fits."""
        whole, part = divmod(units, ONE)
        capacities = sorted((max(0, capacity) for capacity in self._free.values()), reverse=True)
        lack = sum(ONE - min(capacity, ONE) for capacity in capacities[:whole])
        return max(1, lack + (part - min(part, capacities[whole]) if part and len(capacities) > whole else 0))

    def take(self, units: int, preferred: Sequence[int] = ()) -> Share:
        """Allocates units, preferring the devices in `preferred`. If they do not fit, which the caller has accepted,
        the emptiest devices are oversubscribed.
        """
        share = Devices({number: self._free.get(number, 0) for number in preferred}).choose(units) or self.choose(units)
        if share is None:
            share = self._overfill(units)
        for number, amount in share:
            self._free[number] -= amount
        return share

    def take_avoiding(self, units: int, avoided: Collection[int]) -> Share:
        """Takes devices like `take`, avoiding some. A request for whole devices gets the avoided ones only if the
        others are too few."""
        is_whole = units % ONE == 0
        return self.take(units, [number for number in self._free if number not in avoided] if is_whole else ())

    def give_back(self, share: Share) -> None:
        for number, amount in share:
            free = self._free.get(number, 0) + amount
            if free or number in self._capacities:
                self._free[number] = free
            else:
                del self._free[number]  # the last share of a removed device

    def add(self, share: Share, sign: int = 1) -> None:
        """Adds (`sign` 1) or removes (-1) capacity of these devices."""
        for number, amount in share:
            capacity = self._capacities.get(number, 0) + sign * amount
            free = self._free.get(number, 0) + sign * amount
            if capacity:
                self._capacities[number] = capacity
            else:
                self._capacities.pop(number, None)
            if capacity or free:
                self._free[number] = free
            else:
                self._free.pop(number, None)

    def __bool__(self) -> bool:
        return bool(self._capacities)

    def choose(self, units: int) -> Share | None:
        whole, part = divmod(units, ONE)
        free = self._free
        found = sorted(number for number, capacity in free.items() if capacity >= ONE)
        if len(found) < whole:
            return None
        share = [(number, ONE) for number in found[:whole]]
        if part:
            taken = found[:whole]
            others = [
                (capacity, number) for number, capacity in free.items() if capacity >= part and number not in taken
            ]
            if not others:
                return None
            share.append((min(others)[1], part))
        return tuple(share)

    def _overfill(self, units: int) -> Share:
        order = sorted(self._capacities, key=lambda number: (-self._free[number], number))
        share = []
        for number in order:
            if units <= 0:
                break
            share.append((number, min(units, ONE)))
            units -= ONE
        return tuple(share)


def visible(ids: Sequence[str], amd: bool) -> dict[str, str]:
    """The environment variables that expose only these devices to libraries.

    AMD's runtime has two layers: `HIP_VISIBLE_DEVICES` indexes from 0 into the devices that `ROCR_VISIBLE_DEVICES`
    leaves. So the latter is set only to hide all devices, which an empty `HIP_VISIBLE_DEVICES` does not do.
    """
    listed = ",".join(ids)
    variables = {"CUDA_VISIBLE_DEVICES": listed}
    if amd:
        variables["HIP_VISIBLE_DEVICES"] = listed
        if not ids:
            variables["ROCR_VISIBLE_DEVICES"] = ""
    return variables


def listed(text: str) -> list[str]:
    """The devices that such a variable names. As in the libraries, a negative number ends the list."""
    found: list[str] = []
    for item in text.split(","):
        name = item.strip()
        if not name or name.startswith("-") or name == "NoDevFiles":
            break
        found.append(name)
    return found


def numbers(share: Iterable[tuple[int, int]]) -> tuple[int, ...]:
    """The devices of a share."""
    return tuple(sorted(number for number, _ in share))
