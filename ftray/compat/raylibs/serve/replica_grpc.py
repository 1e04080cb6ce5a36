"""The gRPC port of a replica, which handles with `_by_reference=False` call.

Role: shell. A replica unpickles what arrives there, so the port is guarded like ftray's own: it is open on the node's
address only, and each call must carry a key that is derived from the cluster's token. With TLS it stays closed, since
these calls would travel unencrypted.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from types import ModuleType
from typing import Any

import grpc  # type: ignore[import-untyped,import-not-found,unused-ignore]

from ftray.api.context import get_node_ip_address
from ftray.api.entry import running_core
from ftray.compat.raylibs.helpers import build_address

HEADER = "ftray-key"
CLOSED = 0


def _key() -> str:
    return hmac.new(running_core().runtime.token, b"serve replica", "sha256").hexdigest()


async def _refuse(request: Any, context: Any) -> None:
    await context.abort(grpc.StatusCode.UNAUTHENTICATED, "only processes of this cluster may call a replica")


class _Guard(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    def __init__(self) -> None:
        self._key = _key().encode()

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        given = str(dict(details.invocation_metadata or ()).get(HEADER, ""))
        if hmac.compare_digest(given.encode(), self._key):
            return await continuation(details)
        return grpc.unary_unary_rpc_method_handler(_refuse)


class _Channel:
    """A channel whose calls carry the key."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._metadata = ((HEADER, _key()),)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._channel, name)
        if name not in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
            return found

        def method(*args: Any, **kwargs: Any) -> Callable[..., Any]:
            call = found(*args, **kwargs)
            return lambda request, metadata=(), **rest: call(request, metadata=(*metadata, *self._metadata), **rest)

        return method


def create_server(*, options: Sequence[tuple[str, Any]] | None = None, asynchronous: bool = True) -> Any:
    return grpc.aio.server(interceptors=[_Guard()], options=options)


def add_port(server: Any, address: str) -> int:
    """Returns the port."""
    if running_core().runtime.reactor.tls_dir:
        return CLOSED
    return int(server.add_insecure_port(build_address(get_node_ip_address(), address.rpartition(":")[2])))


def open_channel(address: str, options: Sequence[tuple[str, Any]] | None = None, asynchronous: bool = True) -> Any:
    if running_core().runtime.reactor.tls_dir:
        raise RuntimeError(
            "replicas take no calls by gRPC on a cluster with TLS, since these would not be encrypted: leave out "
            "`_by_reference=False`, and do not set RAY_SERVE_USE_GRPC_BY_DEFAULT or RAY_SERVE_PROXY_USE_GRPC"
        )
    return _Channel(grpc.aio.insecure_channel(address, options=options))


class _Overlay:
    """An object, with some of its attributes replaced."""

    def __init__(self, base: Any, **replaced: Any) -> None:
        self._base = base
        vars(self).update(replaced)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._base, name)


def _server_with_own_port(options: Sequence[tuple[str, Any]] | None = None) -> Any:
    server = create_server(options=options)
    return _Overlay(server, add_insecure_port=partial(add_port, server))


class _GuardedGrpc(_Overlay):
    """Stands for the module `grpc`. Serve pickles it, as a global of its request router."""

    def __init__(self) -> None:
        super().__init__(grpc, aio=_Overlay(grpc.aio, server=_server_with_own_port, insecure_channel=open_channel))

    def __reduce__(self) -> tuple[Any, ...]:
        return _GuardedGrpc, ()


def guard_direct_uses(module: ModuleType) -> None:
    """Before Ray 2.58, Serve makes the server and its channels with `grpc` itself, and not through Ray's core."""
    if not {"create_grpc_server_with_interceptors", "init_grpc_channel"} & vars(module).keys():
        vars(module)["grpc"] = _GuardedGrpc()
