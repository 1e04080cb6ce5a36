"""Lets the harness inject faults into an existing cluster that has opted in.

Role: shell. `ExistingCluster` replaces the cluster that the harness would start. Its nodes are found through their
sessions, as in the CLI, so they are on this machine and belong to this user.

Rules
- The cluster must have the setting `chaos_allowed`. The setting is read from its control service, so neither a local
  environment variable nor a mistyped address can grant permission.
- The cluster keeps its size: only temporary faults and faults that it repairs itself are allowed. A suite with other
  faults is rejected before anything happens.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from ftray.base.wire.tls_setting import TLS_DIR_VARIABLE, tls_dir_of
from ftray.chaos.control import connect
from ftray.chaos.faults import FaultKind as Kind
from ftray.chaos.suite import Suite
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.exceptions import FtrayError
from ftray.raylet.session import scratch
from ftray.raylet.session.addresses import sessions_at
from ftray.raylet.session.folders import default_root

ANSWER_S = 10.0
STORE_BYTES = 128 << 20
"""The assumed size of each node's object store."""
SUPPORTED = (
    Kind.KILL_WORKER, Kind.KILL_ACTOR, Kind.KILL_DRIVER, Kind.KILL_PROCESS, Kind.FREEZE_WORKER, Kind.FREEZE_ACTOR,
    Kind.FREEZE_NODE, Kind.FILL_STORE_NODE, Kind.CORRUPT_SPILL,
)  # fmt: skip


class RefusedError(FtrayError):
    """The cluster does not allow faults, or not these faults."""


class ExistingNode(NodeProcess):
    """A running node that the harness did not start."""

    def __init__(self, session: Mapping[str, Any], name: str) -> None:
        self.ready = dict(session)
        self.name = name

    @property
    def pid(self) -> int:
        return int(self.ready["pid"])


class ExistingCluster(Cluster):
    """An existing cluster, with the interface of `Cluster`. Raises RefusedError."""

    def __init__(self, address: str, suite: Suite) -> None:
        try:
            sessions = sessions_at(address, os.environ.get("FTRAY_SESSION_ROOT") or default_root())
        except ValueError as error:
            raise RefusedError(str(error)) from None
        if not sessions:
            raise RefusedError(f"this user has no cluster at {address} on this machine")
        self.token = sessions[0]["token"]
        self.endpoints = list(sessions[0]["gcs_endpoints"])
        self.tls_dir = tls_dir_of(sessions[0])
        _check_allowed(address, self.endpoints, self.token, self.tls_dir)
        for fault in suite.fault:
            if fault.fault_kind not in SUPPORTED:
                what = fault.fault_kind.words
                able = ", ".join(sorted(each.words for each in SUPPORTED))
                raise RefusedError(f"{what!r} needs a cluster that ftray chaos has started; supported here: {able}")
        # Heads are spared, and so is the driver's node, which comes first.
        sessions.sort(key=lambda session: not session["head"])
        hit = [sessions[0], *(session for session in sessions[1:] if not session["head"])]
        self.nodes = [ExistingNode(session, f"node {index}") for index, session in enumerate(hit)]
        self.heads = []
        self._hooks = None
        self.object_store_bytes = STORE_BYTES
        self.session_root = scratch.make()
        self._address = address

    @property
    def address(self) -> str:
        return self._address

    @property
    def environ(self) -> dict[str, str]:
        tls = {TLS_DIR_VARIABLE: self.tls_dir} if self.tls_dir else {}
        return {"FTRAY_ADDRESS": self._address, "FTRAY_TOKEN": self.token, **tls}

    def shutdown(self) -> None:
        """Leaves the cluster running."""
        scratch.remove(self.session_root)


def _check_allowed(address: str, endpoints: list[str], token: str, tls_dir: str) -> None:
    try:
        with connect(endpoints, token, ANSWER_S, tls_dir) as connection:
            allowed = connection.config().chaos_allowed
    except FtrayError as error:
        raise RefusedError(f"the cluster at {address} did not answer whether it allows faults: {error}") from None
    if not allowed:
        raise RefusedError(
            f"the cluster at {address} does not allow faults. To allow them, start its head with FTRAY_CHAOS_ALLOWED=1"
        )
