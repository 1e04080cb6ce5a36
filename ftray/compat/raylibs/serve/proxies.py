"""Keeps the handles of Serve's proxies in each replica.

Role: shell. A replica looks up its proxy by name for each HTTP request, which Ray answers from a cache. Without one,
each request would cost two reads from the heads, and none would be answered while these lack a majority.

Rule: a handle is used only while its actor is known to be alive, since a new proxy on a node takes the old one's name.
"""

from __future__ import annotations

from functools import partial
from types import ModuleType
from typing import Any

import ftray
from ftray.api.actor_handles import ActorHandle
from ftray.compat.raylibs import cluster
from ftray.owner.shell.objects.refs import unreported
from ftray.owner.tasks.actor_calls import ALIVE, DEAD

NAMESPACE = "serve"

_handles: dict[str, ActorHandle] = {}


def _keep(name: str, handle: ActorHandle) -> None:
    for other, known in list(_handles.items()):
        if known._ftray_calls.state == DEAD:
            _handles.pop(other, None)
    _handles[name] = handle


def _proxy_named(name: str) -> ActorHandle:
    handle = _handles.get(name)
    if handle is None or handle._ftray_calls.state != ALIVE:
        handle = ftray.get_actor(name, NAMESPACE)
        unreported(handle.pong.remote())  # Its state is followed from the first call on.
        _keep(name, handle)
    return handle


def _keep_under_its_name(handle: ActorHandle) -> None:
    if name := cluster.actors(handle._actor_id.hex()).get("Name"):
        _keep(name, handle)


def push_proxy_handle(replica: Any, handle: ActorHandle) -> None:
    """Each proxy calls this on a replica when it learns of it."""
    unreported(handle.pong.remote())
    handle._ftray_core.objects.callbacks.submit_from_outside(partial(_keep_under_its_name, handle))


def keep_pushed_handles(replica: ModuleType) -> None:
    replica.ReplicaActor.push_proxy_handle = push_proxy_handle


def use_kept_handles(common: ModuleType) -> None:
    def receive_asgi_messages(request: Any) -> Any:
        if request._receive_asgi_messages is None:
            request._receive_asgi_messages = _proxy_named(request._proxy_actor_name).receive_asgi_messages.remote
        return request._receive_asgi_messages

    common.StreamingHTTPRequest.receive_asgi_messages = property(receive_asgi_messages)
