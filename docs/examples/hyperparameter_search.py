"""A hyperparameter search with a few concurrent trials: the next starts when one finishes."""

import random

import numpy as np

import ftray as ray

TRIALS = 24
AT_ONCE = 4


def make_data(seed, rows=400):
    """A wave with some noise."""
    numbers = np.random.default_rng(seed)
    x = numbers.uniform(-1, 1, rows)
    return x, np.sin(4 * x) + numbers.normal(scale=0.2, size=rows)


def powers(x, degree):
    return np.stack([x**power for power in range(degree + 1)], axis=1)


@ray.remote
def trial(settings, training, test):
    """Fits a polynomial; returns the settings and the error on the test data."""
    x, y = training
    inputs = powers(x, settings["degree"])
    penalty = settings["penalty"] * np.eye(settings["degree"] + 1)
    weights = np.linalg.solve(inputs.T @ inputs + penalty, inputs.T @ y)
    x, y = test
    return settings, float(np.mean((powers(x, settings["degree"]) @ weights - y) ** 2))


training, test = ray.put(make_data(1)), ray.put(make_data(2))
chance = random.Random(5)
ahead = [{"degree": chance.randint(1, 12), "penalty": 10 ** chance.uniform(-4, 2)} for _ in range(TRIALS)]

running, results = [], []
while ahead or running:
    while ahead and len(running) < AT_ONCE:
        running.append(trial.remote(ahead.pop(), training, test))
    done, running = ray.wait(running, num_returns=1)
    results += ray.get(done)

settings, error = min(results, key=lambda result: result[1])
print(f"{len(results)} trials, the best has degree {settings['degree']} and an error of {error:.3f}")
