"""Scores reviews with a model in an actor, and skips those that it rejects.

Bug: the handler for rejected reviews also hides the death of the actor.
"""

import ftray

REVIEWS = ["good", "bad", "", "very good", "good but late", "bad service", "", "good value"] * 3


@ftray.remote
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
    except Exception:
        continue
print(f"{len(scores)} reviews scored {sum(scores)} points")
