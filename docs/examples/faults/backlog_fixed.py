"""Counts the words of documents that wait in a durable queue.

Fix: the driver takes each document, and passes it as an argument, which a retry gets again.
"""

import time

import ftray
from ftray.util.queue import Queue


@ftray.remote
def count_words(document):
    time.sleep(0.03)  # it is parsed
    return len(document.split())


ftray.init()
documents = Queue(durable=True)
documents.put_nowait_batch(["word " * length for length in range(1, 13)])
counts = [count_words.remote(documents.get()) for _ in range(documents.qsize())]
print(f"counted {sum(ftray.get(counts))} words")
