"""What a durable actor's state keeps in a real restart, and the warnings in the driver's output."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
from support.processes import environ_without_settings

import ftray

pytestmark = pytest.mark.heavy

PROGRAM = """
import asyncio, threading, time
import numpy as np
import ftray

MISSING, SEEN = object(), []

class Slot:
    FREE = object()
    def __init__(self): self.value, self.owner = MISSING, Slot.FREE
    def is_empty(self): return self.value is MISSING and self.owner is self.FREE

@ftray.remote(durable=True, max_concurrency=1)
class Server:
    calls = 0
    def __init__(self, stored):
        self.flat, self.slot, self.stored = np.zeros(6), Slot(), (stored, stored[1:])
        self.bias = self.flat[4:]
        threading.Thread(target=self.flush, daemon=True).start()
    def flush(self): time.sleep(600)
    async def tick(self): await asyncio.sleep(600)
    async def apply(self):
        asyncio.create_task(self.tick())
        SEEN.append(1)
        Server.calls = 1
        self.flat += 1
        return self.bias.tolist(), self.slot.is_empty(), self.slot.value is MISSING, np.shares_memory(*self.stored)

ftray.init(num_cpus=1)
server = Server.remote(ftray.put(np.zeros(50_000)))
ftray.get(server.apply.remote())
ftray.kill(server, no_restart=False)
print("result", ftray.get(server.apply.remote()))
"""


def test_views_and_sentinels_survive_a_restart_and_the_driver_sees_each_warning_once(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, tmp_path / "program.py"], env=environ_without_settings(), capture_output=True, text=True,
        check=False,
    )  # fmt: skip
    assert "result ([2.0, 2.0], True, True, True)" in done.stdout, done.stderr
    warnings = [line for line in done.stderr.splitlines() if "the durable actor Server: " in line]
    expected = ["global SEEN", "class attribute Server.calls", "thread runs Server.flush", "task runs Server.tick"]
    assert len(warnings) == len(expected), done.stderr
    assert all(any(text in line for line in warnings) for text in expected), done.stderr


@pytest.mark.usefixtures("session")
def test_a_lock_that_a_background_task_holds_is_free_after_a_crash():
    @ftray.remote(durable=True, max_concurrency=1)
    class Crawler:
        def __init__(self):
            self.lock = asyncio.Lock()

        async def fetch(self, seconds):
            await asyncio.wait_for(self.lock.acquire(), 60)
            await asyncio.sleep(seconds)
            self.finish()

        def finish(self):
            self.lock.release()

        async def crawl(self):
            fetched = await asyncio.gather(self.fetch(0), self.fetch(0))
            background = asyncio.create_task(self.fetch(3600))
            while not self.lock.locked():
                await asyncio.sleep(0)
            return len(fetched), self.lock.locked(), background.done()

    crawler = Crawler.remote()
    for _ in range(2):
        assert ftray.get(crawler.crawl.remote(), timeout=30) == (2, True, False)
        ftray.kill(crawler, no_restart=False)
