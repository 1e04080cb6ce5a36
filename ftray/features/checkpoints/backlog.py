"""The records and large values that wait to be written, within bounded memory.

Role: pure; not thread-safe. What does not fit is refused and counted. A record whose value waits is kept with that
value, so that no record is written before its values.
"""

from __future__ import annotations

from itertools import islice

from ftray.features.checkpoints import formats
from ftray.features.checkpoints.formats import Large, Record

RECORD_BYTES_MAX = 64 << 20
VALUE_BYTES_MAX = 256 << 20
ENTRY_BYTES = 300
"""What Python's objects add to a record."""

Batch = list[tuple[bytes, Record]]


def size_of(record: Record) -> int:
    size = ENTRY_BYTES
    for value in record.values:
        size += ENTRY_BYTES if isinstance(value, Large) else len(value)
    return size


class Backlog:
    def __init__(self) -> None:
        self.records: dict[str, dict[bytes, Record]] = {}
        """By function and key, oldest first."""
        self.values: dict[str, bytes] = {}
        """The contents of files by name."""
        self.record_bytes = self.value_bytes = 0
        self.dropped = 0
        """How many results will not be stored."""
        self._behind_values: dict[str, list[tuple[str, bytes, Record]]] = {}

    def add(self, function: str, key: bytes, record: Record, bounded: bool) -> None:
        """`bounded`: nobody waits for this write, so nothing else limits the number of records."""
        size = size_of(record)
        if bounded and self.record_bytes + size > RECORD_BYTES_MAX and not key.startswith(formats.AUXILIARY_PREFIX):
            self.dropped += 1
            return
        self.record_bytes += size
        for large in record.values if self.values else ():
            if isinstance(large, Large):
                if (name := formats.value_name(formats.group_of(function), large.digest)) in self.values:
                    self._behind_values.setdefault(name, []).append((function, key, record))
                    return
        records = self.records.setdefault(function, {})
        if (older := records.get(key)) is not None:
            self.record_bytes -= size_of(older)
        records[key] = record

    def oldest(self, function: str, count_max: int, bytes_max: int) -> Batch:
        batch = list(islice(self.records.get(function, {}).items(), count_max))
        if self.record_bytes > bytes_max:
            for count, (_, record) in enumerate(batch, 1):
                if (bytes_max := bytes_max - size_of(record)) <= 0:
                    return batch[:count]
        return batch

    def remove(self, function: str, batch: Batch) -> None:
        """Keeps a record that has replaced one of these meanwhile."""
        records = self.records[function]
        for key, record in batch:
            if records.get(key) is record:
                del records[key]
                self.record_bytes -= size_of(record)
        if not records:
            del self.records[function]

    def has_room_for_value(self, size: int) -> bool:
        return self.value_bytes + size <= VALUE_BYTES_MAX

    def add_value(self, name: str, data: bytes) -> bool:
        if name not in self.values and self.has_room_for_value(len(data)):
            self.values[name] = data
            self.value_bytes += len(data)
        return name in self.values

    def remove_value(self, name: str) -> None:
        self.value_bytes -= len(self.values.pop(name, b""))
        for function, key, record in self._behind_values.pop(name, ()):
            self.record_bytes -= size_of(record)
            self.add(function, key, record, bounded=False)

    def unstored(self) -> int:
        """How many results are not stored."""
        keys = (key for records in self.records.values() for key in records)
        waiting = sum(not key.startswith(formats.AUXILIARY_PREFIX) for key in keys)
        return self.dropped + waiting + sum(map(len, self._behind_values.values()))
