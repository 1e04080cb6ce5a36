"""Scores reviews with a model in an actor, and skips those that it rejects.

Fix: the actor restarts and loads its model again, and only a rejection is skipped.
"""

import ftray

REVIEWS = ["good", "bad", "", "very good", "good but late", "bad service", "", "good value"] * 3


@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Model:
    def __init__(self):
        self.weights = {"good": 3, "very": 1, "bad": -1}

    def score(self, review):
        if not review:
            raise ValueError("the review is empty")
        return sum(self.weights.get(word, 0) for word in review.split())


ftray.init()
model = Model.remote()
scores = []
for review in REVIEWS:
    try:
        scores.append(ftray.get(model.score.remote(review)))
    except ValueError:
        continue
print(f"{len(scores)} reviews scored {sum(scores)} points")
