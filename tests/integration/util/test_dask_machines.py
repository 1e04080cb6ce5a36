"""Dask's shuffles and writers on machines that share no disk."""

from __future__ import annotations

import pytest
from support.machines import network

pytest.importorskip("dask")
pytestmark = pytest.mark.slow

PROGRAM = """
import sys
import dask.bag
from dask.callbacks import Callback

def read(groups):
    import ftray
    ftray.get(ftray.get_actor("gate").wait.remote())
    return [(key, [row[0] for row in rows]) for key, rows in groups]

rows = dask.bag.from_sequence(range(360), npartitions=6).map(lambda x: (x, bytes(40_000)))
groups = rows.groupby(lambda row: str(row[0] % 20)).map_partitions(read)

import asyncio, ftray
from ftray.util.dask import ftray_dask_get
ftray.init(address="auto")

@ftray.remote(resources={"head": 1})
class Gate:
    def __init__(self):
        self.event = asyncio.Event()
    async def wait(self):
        await self.event.wait()
    async def open(self):
        self.event.set()

gate = Gate.options(name="gate").remote()

try:
    ftray_dask_get({("partd-own",): (dict,)}, ("partd-own",))
except RuntimeError as error:
    print("refused:", error, flush=True)

def after(key, *_):
    if "barrier" in str(key):
        print("written", flush=True)
        sys.stdin.readline()
        gate.open.remote()

with Callback(posttask=after):
    found = groups.compute(scheduler=ftray_dask_get, remote_args={"scheduling_strategy": "SPREAD"})
assert dict(found) == {str(k): list(range(k, 360, 20)) for k in range(20)}
print("rows:", sum(len(rows) for _, rows in found), flush=True)
"""


def test_a_disk_shuffle_keeps_all_rows_when_a_machine_is_lost_after_writing() -> None:
    with network(3) as (head, *workers):
        store = ("--object-store-memory", "64MB")
        head.ftray("start", "--head", "--host", head.address, "--num-cpus", "0", "--resources", '{"head": 1}', *store)
        for machine in workers:
            machine.ftray("start", "--address", f"{head.address}:6380", "--num-cpus", "1", *store)
        program = head.program(PROGRAM)
        assert "'tasks' shuffle method" in program.read("refused:")
        program.read("written")
        workers[0].power_off()
        program.go_on()
        assert "360" in program.read("rows:")
        program.end()


WRITER = """
import os
import dask.array as da, dask.dataframe as dd, numpy as np, pandas as pd, zarr
import ftray
from ftray.util.dask import enable_dask_on_ftray

ftray.init(address="auto")
os.chdir("/tmp/out")
values = np.arange(1.0, 601).reshape(60, 10)
rows = da.from_array(values - 1, chunks=(1, 10)) + 1
frame = dd.from_pandas(pd.DataFrame({"a": range(100)}), npartitions=10)
with enable_dask_on_ftray():
    rows.to_zarr("/tmp/out/array")
    assert da.from_zarr("/tmp/out/array").sum().compute() == values.sum()
    copy = np.zeros_like(values)
    da.store(da.from_zarr("/tmp/out/array", inline_array=True), copy)
    assert np.array_equal(copy, values)
    mapped = np.memmap("/tmp/out/mapped", values.dtype, "w+", shape=values.shape)
    da.store(rows, mapped)
    frame.to_parquet("parquet")
    frame.to_csv("part-*.csv")
    frame.to_csv("one.csv", single_file=True)
assert np.array_equal(zarr.open("array")[:], values) and np.array_equal(mapped, values)
for read in (dd.read_parquet("parquet"), dd.read_csv("part-*.csv"), dd.read_csv("one.csv")):
    assert read.a.compute(scheduler="sync").tolist() == list(range(100))
print("hidden:", [name for _, _, names in os.walk(".") for name in names if name.startswith(".ftray")], flush=True)
"""


@pytest.mark.parametrize("own_cpus", ["0", "1"])
def test_writers_write_where_the_program_reads(own_cpus) -> None:
    pytest.importorskip("zarr")
    with network(2) as (here, there):
        here.ftray("start", "--head", "--host", here.address, "--num-cpus", own_cpus)
        there.ftray("start", "--address", f"{here.address}:6380", "--num-cpus", "2")
        for machine in (here, there):
            machine.run("mkdir", "/tmp/out")
        program = here.program(WRITER)
        assert program.read("hidden:") == "[]"
        program.end()
        assert not there.run("ls", "-A", "/tmp/out")
