"""Stores records in a checkpoint directory without a job."""

from __future__ import annotations


def append(store, function, records):
    """Makes the records durable, or leaves them in the writer's backlog."""
    for key, record in records:
        store.writer.add(function, key, record, bounded=False)
    store.writer.flush()
