"""Numbered devices: which GPUs a lease has, so that no two have the same one unless they asked for parts.

Role: pure. `Devices` knows how much of each device is free, in the fixed-point units of `resources.py`. There is one
for the GPUs of the node, and one for those that the bundles of a placement group hold on it, from which the leases in
these bundles take theirs.

Rules:
- Whole devices are nobody else's. Parts of one are taken from the device that has the least room for them: so parts
  gather on few devices, and whole ones stay free.
- Of equals the lowest number is first, so that the same program sees the same devices each time.
- What is asked for may be free in all and yet not fit (two halves of two devices are no whole one): `fits` tells.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeAlias

ONE: Final = 10_000
"""A whole device, in units."""

Share: TypeAlias = tuple[tuple[int, int], ...]
"""What one lease has: numbers of devices, and units of each."""


class Devices:
    """See the module. `rooms`: what there is of each device by number."""

    __slots__ = ("_free", "_rooms")

    def __init__(self, rooms: Mapping[int, int]) -> None:
        self._rooms = dict(rooms)
        self._free = dict(rooms)

    @classmethod
    def counted(cls, units: int) -> Devices:
        """So many devices, numbered from 0; the last one may be a part."""
        devices = cls({})
        devices.resize(units)
        return devices

    def resize(self, units: int) -> None:
        """There are more or fewer devices from now on; what is held stays held."""
        whole, part = divmod(units, ONE)
        rooms = dict.fromkeys(range(whole), ONE)
        if part:
            rooms[whole] = part
        for number in self._free.keys() | rooms.keys():
            free = self._free.get(number, 0) + rooms.get(number, 0) - self._rooms.get(number, 0)
            if free or number in rooms:
                self._free[number] = free
            else:
                self._free.pop(number, None)
        self._rooms = rooms

    def fits(self, units: int, reserved: int = 0) -> bool:
        """Whether so much could be taken now, after what is reserved for others has been."""
        if not reserved:
            return self._choose(units) is not None
        kept = self._choose(reserved)
        if kept is None:
            return False  # every part that is taken could be the one that is missing
        for number, amount in kept:
            self._free[number] -= amount
        fits = self._choose(units) is not None
        for number, amount in kept:
            self._free[number] += amount
        return fits

    def lacking(self, units: int) -> int:
        """How much would have to come free, where it is nearest to that, before so much fits."""
        whole, part = divmod(units, ONE)
        rooms = sorted((max(0, room) for room in self._free.values()), reverse=True)
        lack = sum(ONE - min(room, ONE) for room in rooms[:whole])
        return max(1, lack + (part - min(part, rooms[whole]) if part and len(rooms) > whole else 0))

    def take(self, units: int, rather: Sequence[int] = ()) -> Share:
        """Takes so much, of the devices `rather` if these have room. Where it does not fit at all, which the caller has
        decided to bear, the devices with most room are shared."""
        share = Devices({number: self._free.get(number, 0) for number in rather})._choose(units) or self._choose(units)
        if share is None:
            share = self._overfill(units)
        for number, amount in share:
            self._free[number] -= amount
        return share

    def give_back(self, share: Share) -> None:
        """What a lease has had is free."""
        for number, amount in share:
            free = self._free.get(number, 0) + amount
            if free or number in self._rooms:
                self._free[number] = free
            else:
                del self._free[number]  # the last of a device that is not here any more

    def add(self, share: Share, sign: int = 1) -> None:
        """There is so much more (`sign` 1) or less (-1) of these devices."""
        for number, amount in share:
            room = self._rooms.get(number, 0) + sign * amount
            free = self._free.get(number, 0) + sign * amount
            if room:
                self._rooms[number] = room
            else:
                self._rooms.pop(number, None)
            if room or free:
                self._free[number] = free
            else:
                self._free.pop(number, None)

    def __bool__(self) -> bool:
        return bool(self._rooms)

    def _choose(self, units: int) -> Share | None:
        whole, part = divmod(units, ONE)
        free = self._free
        found = sorted(number for number, room in free.items() if room >= ONE)
        if len(found) < whole:
            return None
        share = [(number, ONE) for number in found[:whole]]
        if part:
            taken = found[:whole]
            others = [(room, number) for number, room in free.items() if room >= part and number not in taken]
            if not others:
                return None
            share.append((min(others)[1], part))
        return tuple(share)

    def _overfill(self, units: int) -> Share:
        order = sorted(self._rooms, key=lambda number: (-self._free[number], number))
        share = []
        for number in order:
            if units <= 0:
                break
            share.append((number, min(units, ONE)))
            units -= ONE
        return tuple(share)


def visible(ids: Sequence[str], amd: bool) -> dict[str, str]:
    """The variables that make these devices the only ones that libraries see.

    AMD's runtime has two, one below the other: what `ROCR_VISIBLE_DEVICES` leaves is what `HIP_VISIBLE_DEVICES` counts
    from 0, so the lower one is not touched, except to hide everything, which an empty upper one does not do.
    """
    listed = ",".join(ids)
    variables = {"CUDA_VISIBLE_DEVICES": listed}
    if amd:
        variables["HIP_VISIBLE_DEVICES"] = listed
        if not ids:
            variables["ROCR_VISIBLE_DEVICES"] = ""
    return variables


def listed(text: str) -> list[str]:
    """The devices that such a variable names. What follows a number below zero does not count, as for the libraries."""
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
