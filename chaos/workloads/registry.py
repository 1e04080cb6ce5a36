"""Concurrent clients read and write keys of the control service. The history must be linearizable.

Role: a program that uses the control service as ftray's own processes do. Each round has its own keys.
"""

from __future__ import annotations

import os
import random
import time
from functools import partial

from ftray.chaos.checkers.history import Value
from ftray.chaos.checkers.models import KeyValue
from ftray.chaos.control import connect
from ftray.chaos.trace import traced
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import CHAOS_REGISTRY
from ftray.gcs.state.tables import Code
from ftray.operations.admin.connection import ClusterConnection

from .base import Workload, WorkloadContext
from .clients import Clients

CLIENTS = 4
CALLS = 30
KEYS = 3
PAUSE_S = 0.01
ANSWER_S = 20.0


class Registry:
    """Checks the history of a few new keys in each round."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        name = f"registry/{self._context.driver}/{number}"
        clients = Clients(self._context, name)
        keys = [f"{name}/{index}" for index in range(KEYS)]

        def client(who: str, rng: random.Random) -> None:
            with self._service() as service:
                for call in range(CALLS):
                    time.sleep(PAUSE_S)
                    key = rng.choice(keys)
                    action = rng.choice(("get", "get", "put", "put", "put_new", "delete"))
                    arguments = (key, f"{who}-{call}") if action.startswith("put") else (key,)
                    with traced(self._context.trace, f"{name}/{who}/{call}"):
                        clients.do(who, partial(ask, service), action, *arguments)

        clients.run(CLIENTS, client)
        with self._service() as service:
            for key in keys:
                clients.do("the last one", partial(ask, service), "delete", key)
        clients.check_linearizable(KeyValue())

    def _service(self) -> ClusterConnection:
        return connect(self._context.heads, os.environ["FTRAY_TOKEN"], ANSWER_S)


def ask(service: ClusterConnection, action: str, key: str, value: str = "") -> Value:
    """Runs one action of the `KeyValue` model. Raises FtrayError."""
    if action == "get":
        found = service.kv_get(CHAOS_REGISTRY, key.encode())
        return None if found is None else found.decode()
    if action == "delete":
        return service.command(KvDelete(CHAOS_REGISTRY, key.encode())).value == 1
    result = service.command(KvPut(CHAOS_REGISTRY, key.encode(), value.encode(), action == "put"))
    if not result.ok and result.code is not Code.EXISTS:
        raise FtrayError(f"{action} of {key}: {result.message}")
    return result.ok if action == "put_new" else result.value == 0


def make(context: WorkloadContext) -> Workload:
    return Registry(context)
