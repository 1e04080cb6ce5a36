"""A pool without retries runs each batch at most once, and fails only the one that may have started."""

from __future__ import annotations

from ftray.util.batches import Batch, Function
from ftray.util.multiprocessing.scheduler import Fail, PoolScheduler, Run


def test_a_death_fails_one_batch_and_repeats_none():
    scheduler = PoolScheduler(1, deaths_max=0)
    short = Function(b"", True, item_us=1.0, bundle_max=8)
    batches = [Batch(None, index, 0, short, []) for index in range(3)]
    scheduler.started(1, takes_bundles=True)
    scheduler.submit(batches)
    assert [each.batches for each in iter(scheduler.next_effect, None) if isinstance(each, Run)] == [batches[:1]]
    scheduler.died(1, OSError())
    assert [each.batch for each in iter(scheduler.next_effect, None) if isinstance(each, Fail)] == batches[:1]
    assert list(scheduler.pending) == batches[1:]
