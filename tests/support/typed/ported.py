"""A program that was written for Ray, in the way in which Ray has types for actors."""

from __future__ import annotations

from typing import reveal_type

import ftray as ray
from ftray import ObjectRef
from ftray.actor import ActorClass, ActorProxy


class Model:
    def __init__(self, scale: float) -> None:
        self.scale = scale

    @ray.method
    def predict(self, x: float, offset: float = 0) -> float:
        return self.scale * x + offset


ModelActor: ActorClass[Model] = ray.remote(Model)
model: ActorProxy[Model] = ModelActor.options(num_cpus=1).remote(0.5)
y: ObjectRef[float] = model.predict.remote(1, offset=ray.put(2.0))
reveal_type(ray.get(y))  # is float

Other = ray.remote(Model)
reveal_type(Other.remote(0.5))  # is ActorHandle[Model]; pyright: ActorHandle[Model] | Any
reveal_type(Other.remote(0.5).predict.remote(1))  # is ObjectRef[float]; alone: Any; pyright: Any
Other.remote("a")  # wrong


@ray.remote
def run(actor: ActorProxy[Model], x: float) -> float:
    return ray.get(actor.predict.remote(x))


reveal_type(run.remote(model, 1))  # is ObjectRef[float]
run.remote(Other.remote(1), x=ray.put(1.0))
