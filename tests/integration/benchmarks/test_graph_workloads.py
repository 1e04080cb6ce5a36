"""The workloads of the suite `graphs` give the same checksum on ftray as on Dask's synchronous scheduler."""

from __future__ import annotations

import dask
import pytest

from benchmarks.graphs import workloads
from benchmarks.graphs.rows import ROWS
from benchmarks.protocol import load
from benchmarks.rows import Row
from ftray.util.dask import enable_dask_on_ftray

pytestmark = pytest.mark.heavy

SESSION = {"num_cpus": 2}
SCALE = 0.02


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_a_workload_has_the_checksum_of_the_synchronous_scheduler(row: Row) -> None:
    workload = load(f"benchmarks.graphs.{row.program}")
    with dask.config.set(scheduler="sync"):
        expected = workload(SCALE)
    with enable_dask_on_ftray():
        assert workload(SCALE) == expected
    assert "nan" not in expected


def test_a_checksum_shows_a_wrong_value_or_order_but_no_rounding() -> None:
    assert len({workloads.checksum(values) for values in ([1, 2], [2, 1], [1, 2.0001], [1, 2, 0])}) == 4
    assert workloads.checksum([0.1 + 0.2]) == workloads.checksum([0.3])
