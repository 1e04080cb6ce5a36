"""Actor names under the module path that Ray's users know (`ray.actor`)."""

from __future__ import annotations

from ftray.api.actor import ActorClass, ActorHandle, ActorMethod, exit_actor, method

ActorProxy = ActorHandle
"""Ray's name for a handle in annotations: `ActorProxy[Class]`."""

ActorClassInheritanceException = TypeError
"""Ray's name for the error of inheriting from a remote class."""

__all__ = [
    "ActorClass",
    "ActorClassInheritanceException",
    "ActorHandle",
    "ActorMethod",
    "ActorProxy",
    "exit_actor",
    "method",
]
