"""Warns a driver, once, that a worker has another version of a package that one of its functions uses.

Role: shell. A worker compares the versions in a function's pickle with its own when it loads the function, so calls
pay nothing. The driver leaves out what other workers have already reported.

Rule: the worker waits for the driver's reply before it runs the function. Otherwise the report would be lost if the
worker or the program ends right after the call.
"""

from __future__ import annotations

import logging

from ftray.base.serialization.package_versions import other_versions
from ftray.base.wire.peer_messages import PeerHello, PeerQuery
from ftray.base.wire.text import visible
from ftray.owner.shell.rpc.import_paths import known_driver
from ftray.owner.shell.rpc.peers import Peers, Reply
from ftray.owner.shell.runtime.state import Runtime

log = logging.getLogger("ftray")

REPLY_S = 1.0
"""The longest delay of a call by a driver that does not reply. The report stays queued after that."""

Difference = tuple[str, str, str]
"""A package, its version where the function was defined, and its version in the worker."""


class VersionsDiffer(PeerQuery):
    """From a worker to its driver. The reply is empty."""

    what = "versions_differ"
    function: str
    node: str
    differences: list[Difference]


class VersionWarnings:
    def __init__(self, runtime: Runtime, peers: Peers) -> None:
        self._runtime = runtime
        self._peers = peers
        self._told: set[Difference] = set()
        peers.serve(VersionsDiffer, self._on_query)

    def on_loaded(self, function: object, pickled: bytes) -> None:
        """Checks a function or class that this process has just unpickled. Call it without the lock."""
        runtime = self._runtime
        driver = known_driver()
        if driver is None or not runtime.config.warn_of_package_versions:
            return
        if differences := self._new(other_versions(pickled)):
            name = visible(str(getattr(function, "__name__", "a function")))
            query = VersionsDiffer(name, runtime.node_id.hex(), differences)
            self._peers.ask_and_wait(driver.driver_id, driver.endpoint, query, REPLY_S)

    def _on_query(self, worker: PeerHello, query: VersionsDiffer, reply: Reply) -> None:
        if differences := self._new(query.differences):
            log.warning(
                "%s was defined with %s, but runs with %s on node %.12s, so its results may differ. Install the same "
                "versions there, name them in runtime_env's `pip`, or start this program with `uv run`.",
                query.function,
                ", ".join(f"{package} {version}" for package, version, _ in differences),
                ", ".join(f"{package} {version}" for package, _, version in differences),
                query.node,
            )
        reply(b"")

    def _new(self, differences: tuple[Difference, ...] | list[Difference]) -> list[Difference]:
        new = [each for each in differences if each not in self._told]
        self._told.update(new)
        return new
