"""Dask shuffles on machines that share no disk."""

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
