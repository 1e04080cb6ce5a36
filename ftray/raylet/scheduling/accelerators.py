"""Assigns numbered accelerators to leases: GPUs, TPUs, AWS Neuron cores, Gaudi and others.

Role: pure. All but GPUs are custom resources with Ray's names. The scheduler decides by their amounts alone, and for
the node's GPUs also by whether suitable devices are free (`NodeResources`). This module then chooses the devices by the
rules of `devices.py`, in a placement group from those that its bundles hold.

Rule: whole requests never share a device with each other. If fractions leave enough in total but on no one device, a
request shares the emptiest ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from ftray.base.ids import group_resource, plain_resource
from ftray.base.wire.placement import DEVICE_VARIABLES
from ftray.raylet.scheduling.devices import ONE, Devices, Share, listed, numbers
from ftray.raylet.scheduling.resources import GPU

DEVICES_MAX: Final = 4_096
"""A larger amount is not a number of devices, and stays a plain resource."""
_TPU_BOUNDS: Final = {1: "1,1,1", 2: "1,2,1"}
"""The layout that a process must declare if it has only some of a host's chips, by their number."""

Assigned = dict[str, tuple[int, ...]]
"""Resource -> the numbers of a lease's devices."""


class Accelerators:
    """The accelerators of one node. `total` has its resources, in units, and `gpus` is the pool of its GPUs."""

    def __init__(self, total: Mapping[str, int], gpus: Devices) -> None:
        kinds = [kind for kind in DEVICE_VARIABLES if 0 < total.get(kind, 0) <= DEVICES_MAX * ONE]
        self._pools = {GPU: gpus} | {kind: Devices.counted(total[kind]) for kind in kinds}
        """The pools of devices, by the name of the resource: the node's, or that for any bundle of a group."""
        self._bundles: dict[str, tuple[int, ...]] = {}
        """The devices of each bundle, by the name of its resource."""
        self._shares: dict[int, dict[str, Share]] = {}
        """The devices that are in use, by lease and then by pool."""

    def take(self, lease_id: int, request: Mapping[str, int], occupied_gpus: Callable[[], Collection[int]]) -> None:
        for name, units in request.items():
            if (pool := self._pools.get(name)) is None:
                continue
            if name == GPU:
                share = pool.take_avoiding(units, occupied_gpus())
            else:
                bundles = [x for x in request if x in self._bundles and plain_resource(x) == plain_resource(name)]
                share = pool.take(units, [number for bundle in bundles for number in self._bundles[bundle]])
            self._shares.setdefault(lease_id, {})[name] = share

    def give_back(self, lease_id: int) -> None:
        for name, share in self._shares.pop(lease_id, {}).items():
            if (pool := self._pools.get(name)) is not None:  # else a removed bundle has taken them back
                pool.give_back(share)

    def of(self, lease_id: int) -> Assigned:
        return {plain_resource(name): numbers(share) for name, share in self._shares.get(lease_id, {}).items()}

    def gpus_of(self, lease_id: int) -> tuple[int, ...]:
        return self.of(lease_id).get(GPU, ())

    def parts(self, lease_id: int) -> dict[tuple[str, int], int]:
        """The units of a lease, by the kind and number of each device."""
        shares = self._shares.get(lease_id, {})
        return {(plain_resource(name), number): units for name, share in shares.items() for number, units in share}

    def open_group(self, group_id: bytes, lease_id: int, offered: Mapping[str, int], sign: int) -> None:
        """Offers the devices of this lease to the bundles whose resources are `offered`, or withdraws them (-1)."""
        for kind, share in self._shares.get(lease_id, {}).items():
            shared = group_resource(kind, group_id)
            pool = self._pools.setdefault(shared, Devices({}))
            pool.add(share, sign)
            if not pool:
                del self._pools[shared]
            left = Devices(dict(share))
            bundles = [name for name in offered if name != shared and plain_resource(name) == kind]
            for name in sorted(bundles, key=lambda name: (-offered[name], len(name), name)):  # then by index
                if sign > 0:
                    self._bundles[name] = numbers(left.take(offered[name]))
                else:
                    self._bundles.pop(name, None)


def device_ids(resources: Mapping[str, float], environ: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """The ids of a node's accelerators: those that its own variables list, or else numbers from 0.

    Raises ValueError if a variable lists too few.
    """
    found = {}
    for kind, variable in DEVICE_VARIABLES.items():
        count = math.ceil(resources.get(kind, 0))
        if 0 < count <= DEVICES_MAX:
            ids = _expanded(listed(environ[variable])) if environ.get(variable) else list(map(str, range(count)))
            if len(ids) < count:
                raise ValueError(
                    f"{kind}={count}, but {variable}={environ[variable]!r} leaves this node only {len(ids)}"
                )
            found[kind] = tuple(ids[:count])
    return found


def _expanded(items: Sequence[str]) -> list[str]:
    """Writes out ranges such as `4-7`, and drops the prefix of Furiosa's `npu:0`."""
    ids: list[str] = []
    for item in items:
        first, _, last = item.partition("-")
        if first.isdecimal() and last.isdecimal() and len(item) < 20:
            ids += map(str, range(int(first), int(last) + 1)[:DEVICES_MAX])
        else:
            ids.append(item.removeprefix("npu:"))
    return ids


def variables_of(kind: str, ids: Sequence[str], on_node: int) -> dict[str, str]:
    """The environment variables that expose only these devices of the `on_node` that there are."""
    variables = {DEVICE_VARIABLES[kind]: ",".join(f"npu:{each}" if kind == "FURIOSA" else each for each in ids)}
    if kind == "TPU" and len(ids) in _TPU_BOUNDS and len(ids) < on_node:
        variables |= {"TPU_CHIPS_PER_HOST_BOUNDS": _TPU_BOUNDS[len(ids)], "TPU_HOST_BOUNDS": "1,1,1"}
    return variables
