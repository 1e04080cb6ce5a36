"""Lets a test inject faults while its own code runs.

    chaos = Chaos(cluster)
    chaos.kill("worker")
    with chaos.repeatedly("kill worker", "kill leader", every_s=0.5):
        assert ftray.get(job.remote()) == 42

Role: shell. The test is a driver, connected with `cluster_utils.Cluster.connect`. Its node is spared.

Rule: a fault that cannot be injected raises an error, because the test would otherwise prove nothing.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import patch

from ftray.api import lifecycle
from ftray.base import system
from ftray.base.user_input.files import suggest_names
from ftray.chaos.faults import ACTIONS, REAL, FaultKind, targets_of
from ftray.chaos.injector import Injection, NoVictimError
from ftray.chaos.nemeses import inject
from ftray.chaos.target import FaultContext
from ftray.cluster_utils import Cluster
from ftray.exceptions import CHAOS_VARIABLE, FtrayError

WITHIN_S = 20.0
POLL_S = 0.005


class NotHitError(FtrayError, AssertionError):
    """A fault could not be injected because it found no victim."""


class Chaos:
    """Injects faults into a cluster. This process must be connected to that cluster."""

    def __init__(self, cluster: Cluster, seed: int = 0) -> None:
        import ftray

        own = ftray.get_runtime_context().get_node_id()
        home = next((node for node in cluster.nodes if node.node_id == own), None)
        if home is None:
            raise ValueError("this driver is connected to a head: fault injection needs a node (nodes=1 or more)")
        self._context = FaultContext(cluster, home, random.Random(seed), traced=False)
        self._lock = threading.Lock()
        self.made: list[Injection] = []
        """All injected faults, in order."""

    def kill(self, target: str = "worker", within_s: float = WITHIN_S) -> Injection:
        """Waits for a victim and sends it SIGKILL. A worker or node must be running a task. The victim is replaced;
        `wait` blocks until then. Raises NotHitError."""
        return self.hit("kill", target, within_s)

    def frozen(self, target: str, within_s: float = WITHIN_S) -> AbstractContextManager[Injection]:
        """Freezes a victim during a `with` block. Raises NotHitError."""
        return self.during("freeze", target, within_s)

    @contextmanager
    def during(self, kind: str, target: str, within_s: float = WITHIN_S) -> Iterator[Injection]:
        """Keeps a lasting fault active during a `with` block. Raises NotHitError."""
        made = self.hit(kind, target, within_s)
        try:
            yield made
        finally:
            if made.end is not None:
                made.end()

    def hit(self, kind: str, target: str, within_s: float = WITHIN_S) -> Injection:
        """Injects a fault of `ftray chaos list`. `end()` on the result ends a lasting one. Raises NotHitError."""
        return self._inject(self._checked(kind, target), within_s)

    def _inject(self, kind: FaultKind, within_s: float) -> Injection:
        deadline = system.monotonic() + within_s
        while True:
            try:
                with self._lock:
                    self.made.append(made := inject(self._context, kind))
                return made
            except NoVictimError as error:
                if system.monotonic() > deadline:
                    raise NotHitError(f"{kind.words}: {error}, for {within_s:g} s") from None
            time.sleep(POLL_S)

    def _checked(self, action: str, target: str) -> FaultKind:
        if action not in ACTIONS:
            raise ValueError(f"there is no fault {action!r}{suggest_names(action, ACTIONS)}")
        if (kind := REAL.get(f"{action} {target}")) is None:
            raise ValueError(f"{action!r} has no target {target!r}{suggest_names(target, targets_of(action))}")
        if kind.layered and self._context.board is None:
            raise ValueError(f"{kind.words!r} needs @pytest.mark.ftray_cluster(all_faults=True)")
        return kind

    @contextmanager
    def repeatedly(self, *faults: str, every_s: float = 1.0) -> Iterator[None]:
        """Injects these faults, such as "kill worker", in turn during a `with` block. Raises NotHitError at the end if
        none was injected."""
        kinds = []
        for words in (" ".join(each.split()) for each in faults or [""]):
            if words not in REAL or REAL[words].lasts:
                raise ValueError(f"{words!r} is not a repeatable fault: use, for example, 'kill worker'")
            kinds.append(self._checked(*words.split()))
        before = len(self.made)
        stop = threading.Event()

        def run() -> None:
            number = 0
            while not stop.wait(every_s if number else 0):
                with suppress(NotHitError):
                    self._inject(kinds[number % len(kinds)], every_s)
                number += 1
                self.wait()

        with ThreadPoolExecutor(1, "chaos-repeatedly") as thread:
            injecting = thread.submit(run)
            try:
                yield
            finally:
                stop.set()
        injecting.result()
        if len(self.made) == before:
            raise NotHitError(f"{', '.join(faults)}: no victim was found during the block")

    def wait(self) -> None:
        """Waits until all killed processes are replaced. Raises FtrayError if a replacement failed."""
        for made in list(self.made):
            if made.restored is not None:
                made.restored.join()
        if self._context.failed:
            raise FtrayError(f"a killed process was not replaced: {self._context.failed[0]}")

    def close(self) -> None:
        """Resumes frozen processes, then calls `wait`."""
        try:
            self._context.resume_all()
            self.wait()
        finally:
            self._context.gcs_probe.close()


def _provide(cluster: Cluster, wanted: Mapping[str, Any]) -> None:
    """Adds a node with the resources that `init` asks for, unless one has them."""

    def amounts(node: Mapping[str, Any]) -> dict[str, float]:
        return {"CPU": node.get("num_cpus") or 0, "GPU": node.get("num_gpus") or 0, **(node.get("resources") or {})}

    needed = amounts(wanted).items()
    if not any(all(amounts(node.spec).get(name, 0) >= amount for name, amount in needed) for node in cluster.nodes):
        cluster.add_node(**{name: value for name, value in wanted.items() if value is not None})


@contextmanager
def hosting(start: Callable[[], Cluster]) -> Iterator[Cluster]:
    """Starts the cluster of a test and connects to it. The first `init` of the program under test takes that session
    over, and later ones, also in child processes, join the same node."""
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, {CHAOS_VARIABLE: "pytest"}))
        cluster = stack.enter_context(start())
        offered = [cluster.connect()]
        home = offered[0].session_dir
        os.environ.update(cluster.environ, FTRAY_FORCED_ADDRESS=home)

        def on_init(new_node: Mapping[str, Any], others: Mapping[str, Any]) -> bool:
            from ftray.driver.init_arguments import check_new_node

            check_new_node(new_node)
            if any(new_node[name] for name in ("num_cpus", "num_gpus", "resources")):
                _provide(cluster, new_node)
            if not offered or offered.pop() is not lifecycle.current_session():
                return False
            if any(others[name] for name in ("namespace", "runtime_env", "checkpoint_dir")):
                lifecycle.shutdown()  # these belong to a job, so it needs a new one
            return True

        lifecycle.before_init.append(on_init)
        stack.callback(lifecycle.before_init.remove, on_init)
        yield cluster
