"""Samples the load of this node's machine, its logical resources and its object store, for the dashboard's plots.

Role: shell, under the reactor's lock. It has no timer of its own: the node's periodic cleanup calls `tick`.
"""

from __future__ import annotations

import base64
import re
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

import trio

from ftray.base import system
from ftray.base.wire.metrics import PACKED, SAMPLE_INTERVAL_S, SAMPLES_KEPT, Sample
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.base.query_server import Query
from ftray.raylet.memory.usage import MemoryGauge

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetUtilization

RATE_WINDOW_S = 0.5
"""The kernel's counters are too coarse for a shorter measurement."""
SECTOR_BYTES = 512
_DISK = re.compile(r"(?:[shv]d|xvd)[a-z]+|nvme\d+n\d+|mmcblk\d+")
"""Partitions and virtual devices would count the same bytes again."""
_VIRTUAL_INTERFACE = re.compile(r"lo$|veth|docker|br|virbr|cni|flannel|cali|lxc|vxlan|tun|tap|wg|ifb|bond|team|.*\.")


class Counters(NamedTuple):
    """The machine's totals since it booted."""

    busy_ticks: int
    ticks: int
    read_bytes: int
    written_bytes: int
    received_bytes: int
    sent_bytes: int

    @classmethod
    def parse(cls, stat: str, diskstats: str, net_dev: str) -> Counters:
        """From the texts of the kernel's files, which are empty where it has none."""
        cpu = [int(each) for each in stat.partition("\n")[0].split()[1:9]]
        disks = [x for x in map(str.split, diskstats.splitlines()) if len(x) > 9 and _DISK.fullmatch(x[2])]
        named = (line.strip().rpartition(":") for line in net_dev.splitlines())
        links = [rest.split() for name, _, rest in named if name and not _VIRTUAL_INTERFACE.match(name)]
        return cls(
            sum(cpu) - sum(cpu[3:5]),
            sum(cpu),  # the fourth and fifth are idle and waiting for I/O
            SECTOR_BYTES * sum(int(x[5]) for x in disks),
            SECTOR_BYTES * sum(int(x[9]) for x in disks),
            sum(int(x[0]) for x in links),
            sum(int(x[8]) for x in links),
        )


def _counters() -> Counters:
    """Raises OSError."""
    return Counters.parse(*(system.read_kernel_file(f"/proc/{x}") or "" for x in ("stat", "diskstats", "net/dev")))


class Utilization:
    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._gauge = MemoryGauge(0)
        self._samples: deque[bytes] = deque(maxlen=SAMPLES_KEPT)
        self._taken = 0
        self._sampled_s = system.monotonic()
        self._counters = _counters()
        self._rates = [0.0] * 5
        self._gpu_loads: list[float] = []
        if node.info.gpus.ids and system.owns_interpreter:
            node.services.start(self._watch_gpus)

    async def _watch_gpus(self) -> None:
        from ftray.raylet.session import gpu_load  # Few nodes need it.

        await trio.sleep(SAMPLE_INTERVAL_S / 2)
        read = await self._node.services.in_thread_when_possible(gpu_load.open_reader, self._node.info.gpus.amd)
        while read is not None:
            self._gpu_loads = await self._node.services.in_thread_when_possible(read)
            await trio.sleep(SAMPLE_INTERVAL_S)

    def tick(self) -> None:
        if system.monotonic() >= self._sampled_s + SAMPLE_INTERVAL_S:
            try:
                counters = _counters()
                self._samples.append(PACKED.pack(*self._sample(counters)))
            except OSError:  # out of descriptors
                return
            self._taken += 1
            self._sampled_s = system.monotonic()
            self._counters = counters

    def current(self) -> Sample:
        """Raises ValueError if the process has no descriptor left."""
        try:
            return self._sample(_counters())
        except OSError as error:
            raise ValueError(f"the node cannot read its utilization: {error}") from None

    def following(self, count: int, limit: int) -> tuple[bytes, int]:
        """Up to `limit` packed samples after the first `count` ever taken, and the count that includes them."""
        if count >= self._taken:
            return b"", self._taken
        dropped = self._taken - len(self._samples)
        start = max(count, dropped)
        found = list(islice(self._samples, start - dropped, start - dropped + limit))
        return b"".join(found), start + len(found)

    def on_query(self, query: Query[GetUtilization]) -> None:
        window_s = query.arguments.window_s
        stride = max(1, query.arguments.stride)
        now = self.current()
        samples = [each for each in self._samples if PACKED.unpack(each)[0] > now.time_s - window_s]
        samples.append(PACKED.pack(*now))
        query.reply({"packed": base64.b64encode(b"".join(samples[::-stride][::-1])).decode()})

    def _sample(self, counters: Counters) -> Sample:
        elapsed_s = system.monotonic() - self._sampled_s
        if elapsed_s >= RATE_WINDOW_S or not self._samples:
            busy, ticks, *moved = (max(0, now - before) for now, before in zip(counters, self._counters))
            percent = round(min(100.0, 100.0 * busy / ticks), 1) if ticks else 0.0
            self._rates = [percent, *(each // max(elapsed_s, RATE_WINDOW_S) for each in moved)]
        percent, read, written, received, sent = self._rates
        memory = self._node.memory.last or self._gauge.read(())
        store = self._node.store.table.stats()
        try:
            disk, free = (
                system.disk_bytes(self._node.info.session_dir),
                system.free_disk_bytes(self._node.info.session_dir),
            )
        except OSError:  # The folder has been deleted.
            disk = free = 0
        total = self._node.leases.scheduler.total
        available = self._node.leases.scheduler.available
        cpus = total.get("CPU", 0.0)
        gpus = total.get("GPU", 0.0)
        return Sample(
            system.wall_time(),
            percent,
            memory.used_bytes,
            memory.limit_bytes,
            disk - free,
            disk,
            read,
            written,
            received,
            sent,
            sum(self._gpu_loads),
            len(self._gpu_loads),
            store.used_bytes,
            store.capacity_bytes,
            cpus - available.get("CPU", 0.0),
            cpus,
            gpus - available.get("GPU", 0.0),
            gpus,
        )
