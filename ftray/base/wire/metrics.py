"""Metric series, as processes report them to their raylet and raylets to admin clients.

Role: pure data. The payload of `ReportMetrics` is a list of `Series`.
"""

from __future__ import annotations

import struct
from typing import Any, Literal, NamedTuple

import msgspec

from ftray.base.pickled_names import stable_name

SAMPLE_INTERVAL_S = 5.0
"""How often a raylet samples its utilization."""
SAMPLES_KEPT = 720
"""How many samples of its utilization a raylet keeps."""

SAMPLES_MAX = 50_000
"""The samples that a process, and a node, keeps. A series has one, or for a histogram one per bucket and its sum."""
METRIC_SAMPLES_MAX = 10_000
"""The most samples of one metric, so that one with too many tag values leaves room for the others."""

type Kind = Literal["counter", "gauge", "histogram"]
type Labels = tuple[tuple[str, str], ...]


class Sample(NamedTuple):
    """A node's utilization. The fields before `NODE_FIELDS` are those of its machine. Rates are per second."""

    time_s: float
    cpu_percent: float = 0
    memory_used_bytes: float = 0
    memory_total_bytes: float = 0
    disk_used_bytes: float = 0
    disk_total_bytes: float = 0
    disk_read_bytes_per_s: float = 0
    disk_written_bytes_per_s: float = 0
    network_received_bytes_per_s: float = 0
    network_sent_bytes_per_s: float = 0
    gpu_percent_sum: float = 0
    gpus_measured: float = 0
    store_used_bytes: float = 0
    store_total_bytes: float = 0
    cpus_used: float = 0
    cpus_total: float = 0
    gpus_used: float = 0
    gpus_total: float = 0

    def row(self) -> dict[str, Any]:
        """The sample as `/api/utilization` shows it."""
        resources = [("CPU", self.cpus_used, self.cpus_total), ("GPU", self.gpus_used, self.gpus_total)]
        return {
            "time_s": self.time_s,
            "cpu_percent": self.cpu_percent,
            **{name: int(value) for name, value in zip(self._fields, self) if "_bytes" in name},
            "gpu_percent": self.gpu_percent_sum / self.gpus_measured if self.gpus_measured else None,
            "resources_total": {name: total for name, _, total in resources if total},
            "resources_used": {name: round(used, 4) for name, used, total in resources if total},
        }


NODE_FIELDS = Sample._fields.index("store_used_bytes")
PACKED = struct.Struct(f"<{len(Sample._fields)}d")
"""A sample, as nodes and heads store and send it. Another set of fields needs other names for their queries."""


@stable_name
class Descriptor(NamedTuple):
    """A metric. `boundaries` are the finite upper bounds of a histogram's buckets, ascending."""

    name: str
    kind: Kind
    description: str = ""
    boundaries: tuple[float, ...] = ()

    @property
    def size(self) -> int:
        """The number of values in a series."""
        return len(self.boundaries) + 2 if self.kind == "histogram" else 1


class Series(msgspec.Struct, array_like=True):
    """A histogram's `values` are the count of each bucket, that of larger values, and the sum. In a process's report,
    counters and histograms are increments since its previous report."""

    metric: Descriptor
    labels: Labels
    values: list[float]


class SampleBudget:
    """Enforces `SAMPLES_MAX` and `METRIC_SAMPLES_MAX`."""

    def __init__(self) -> None:
        self._total = 0
        self._by_name: dict[str, int] = {}

    def take(self, metric: Descriptor) -> bool:
        """Accounts for a new series. False if it does not fit."""
        used = self._by_name.get(metric.name, 0) + metric.size
        if used > METRIC_SAMPLES_MAX or self._total + metric.size > SAMPLES_MAX:
            return False
        self._by_name[metric.name] = used
        self._total += metric.size
        return True

    def release(self, metric: Descriptor) -> None:
        self._total -= metric.size
        self._by_name[metric.name] -= metric.size
        if not self._by_name[metric.name]:
            del self._by_name[metric.name]


RETRIES = Descriptor("node_task_retries", "counter", "Tasks and actor calls sent again by the node's processes.")
RECONSTRUCTIONS = Descriptor(
    "node_task_reconstructions", "counter", "Finished tasks that the node's processes ran again for lost results."
)
DROPPED = Descriptor("node_dropped_metric_updates", "counter", "Updates of application metrics over the series limit.")
RUNTIME_COUNTERS = (RETRIES, RECONSTRUCTIONS, DROPPED)
"""The runtime's own counters. They have no labels, and are exempt from the limits."""

encode_report = msgspec.msgpack.Encoder().encode
decode_report = msgspec.msgpack.Decoder(list[Series]).decode
