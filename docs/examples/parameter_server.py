"""A parameter server: an actor holds the weights of a model, and workers send it the gradients of their data."""

import numpy as np

import ftray as ray

WORKERS = 2
ROUNDS = 60
TRUE_WEIGHTS = np.array([3.0, -2.0, 0.5])


@ray.remote
class ParameterServer:
    def __init__(self, size, rate):
        self.weights = np.zeros(size)
        self.rate = rate

    def apply(self, *gradients):
        """A step against the mean of the gradients; returns the new weights."""
        self.weights = self.weights - self.rate * np.mean(gradients, axis=0)
        return self.weights


@ray.remote
class Worker:
    def __init__(self, seed, rows=2_000):
        numbers = np.random.default_rng(seed)
        self.x = numbers.normal(size=(rows, len(TRUE_WEIGHTS)))
        self.y = self.x @ TRUE_WEIGHTS + numbers.normal(scale=0.1, size=rows)

    def gradient(self, weights):
        """The gradient of the mean squared error."""
        return 2 * self.x.T @ (self.x @ weights - self.y) / len(self.y)


server = ParameterServer.remote(len(TRUE_WEIGHTS), rate=0.1)
workers = [Worker.remote(seed) for seed in range(WORKERS)]

# The driver passes only references. Weights and gradients move between the actors.
weights = server.apply.remote(np.zeros(len(TRUE_WEIGHTS)))
for _ in range(ROUNDS):
    weights = server.apply.remote(*(worker.gradient.remote(weights) for worker in workers))

print("learned:", " ".join(f"{weight:.1f}" for weight in ray.get(weights)))
