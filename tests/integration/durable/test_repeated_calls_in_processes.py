"""The calls of work that runs again take effect once, with real processes and threads."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import ftray
from ftray.util.queue import Queue


@ftray.remote(durable=True)
class Total:
    def __init__(self):
        self.total = 0

    def add(self, amount):
        self.total += amount
        return self.total


@ftray.remote(max_retries=1)
def consume(queue, total):
    def add(amount):
        return ftray.get(total.add.remote(amount))

    first = add(1_000)
    with ThreadPoolExecutor(2) as pool:
        while queue.unfinished():
            with queue.take_batch(2) as amounts:
                list(pool.map(add, amounts))
                thread = threading.Thread(target=add, args=(100,))
                thread.start()
                thread.join()
                if 3 in amounts and not ftray.get_runtime_context().get_attempt_number():
                    os._exit(1)
    return first


def test_a_retried_task_and_the_threads_of_its_blocks_add_once():
    with ftray.init(num_cpus=2):
        queue = Queue()
        queue.put_nowait_batch([1, 2, 3, 4])
        total = Total.remote()
        assert ftray.get(consume.remote(queue, total)) == 1_000
        assert ftray.get(total.add.remote(0)) == 1_210
