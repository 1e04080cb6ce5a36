"""Estimates pi from random points: tasks sample them, and an actor tracks their progress."""

import random

import ftray as ray

TASKS = 8
POINTS = 200_000


@ray.remote
class Progress:
    def __init__(self, total):
        self.total = total
        self.thrown = {}

    def report(self, task, thrown):
        self.thrown[task] = thrown

    def share(self):
        return sum(self.thrown.values()) / self.total


@ray.remote
def throw(task, progress):
    """Counts this task's points that fall inside the quarter circle."""
    numbers = random.Random(task)
    inside = 0
    for thrown in range(1, POINTS + 1):
        x, y = numbers.random(), numbers.random()
        inside += x * x + y * y <= 1
        if thrown % 20_000 == 0:
            progress.report.remote(task, thrown)
    return inside


progress = Progress.remote(TASKS * POINTS)
results = [throw.remote(task, progress) for task in range(TASKS)]

running = results
while running:
    _, running = ray.wait(running, num_returns=len(running), timeout=0.2)
    print(f"{ray.get(progress.share.remote()):.0%} of the points are thrown")

pi = 4 * sum(ray.get(results)) / (TASKS * POINTS)
print(f"pi is about {pi:.4f}")
