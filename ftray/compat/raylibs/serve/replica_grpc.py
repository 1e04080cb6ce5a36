"""The gRPC port of a replica, which handles with `_by_reference=False` call.

Role: shell. A replica unpickles what arrives there, so the port is guarded like ftray's own: it is open on the node's
address only, and uses TLS. Both sides show a certificate of a CA that is derived from the cluster's token.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial
from types import ModuleType
from typing import Any

import grpc  # type: ignore[import-untyped,import-not-found,unused-ignore]

from ftray.api.context import get_node_ip_address
from ftray.api.entry import running_core
from ftray.compat.raylibs.helpers import build_address

HOST = "replica.ftray.invalid"
"""The name in every replica's certificate."""


@cache
def _credentials(token: bytes) -> tuple[bytes, bytes, bytes]:
    from ftray.operations.admin.certificates import derived_from

    return derived_from(token, HOST)


def create_server(*, options: Sequence[tuple[str, Any]] | None = None, asynchronous: bool = True) -> Any:
    return grpc.aio.server(options=options)


def add_port(server: Any, address: str) -> int:
    """Returns the port."""
    authority, key, certificate = _credentials(running_core().runtime.token)
    credentials = grpc.ssl_server_credentials([(key, certificate)], authority, require_client_auth=True)
    return int(server.add_secure_port(build_address(get_node_ip_address(), address.rpartition(":")[2]), credentials))


def open_channel(address: str, options: Sequence[tuple[str, Any]] | None = None, asynchronous: bool = True) -> Any:
    credentials = grpc.ssl_channel_credentials(*_credentials(running_core().runtime.token))
    return grpc.aio.secure_channel(address, credentials, [*(options or ()), ("grpc.ssl_target_name_override", HOST)])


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
