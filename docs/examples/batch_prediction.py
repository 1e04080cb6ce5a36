"""Batch prediction with a pool of actors, each of which loads the model once."""

import numpy as np

import ftray as ray

CLASSES = 4
BATCHES = 20


def make_batch(seed, rows=5_000):
    """Points around the corners of a square, and which corner each belongs to."""
    numbers = np.random.default_rng(seed)
    corners = numbers.integers(CLASSES, size=rows)
    centres = np.stack([corners % 2, corners // 2], axis=1)
    return centres + numbers.normal(scale=0.3, size=(rows, 2)), corners


def train(points, classes):
    """The model: the mean of each class."""
    return np.stack([points[classes == each].mean(axis=0) for each in range(CLASSES)])


@ray.remote
class Predictor:
    def __init__(self, model):
        self.model = model

    def predict(self, points):
        distances = ((points[:, None, :] - self.model) ** 2).sum(axis=2)
        return distances.argmin(axis=1)


model = ray.put(train(*make_batch(seed=0)))  # stored once, shared by all actors
pool = ray.util.ActorPool([Predictor.remote(model) for _ in range(2)])

batches = [make_batch(seed) for seed in range(1, BATCHES + 1)]
predicted = pool.map(lambda actor, batch: actor.predict.remote(batch[0]), batches)
right = sum(int((guess == truth).sum()) for guess, (_, truth) in zip(predicted, batches))

total = sum(len(truth) for _, truth in batches)
print(f"{right / total:.0%} of {total:,} predictions are right")
