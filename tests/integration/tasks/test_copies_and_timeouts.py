"""`copies=` and `timeout_s=` with real processes."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import TaskTimeoutError

pytestmark = pytest.mark.heavy

LIMIT_S = 40.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, nodes=1) as made:
        made.connect()
        yield made


def test_a_result_with_two_copies_survives_its_node(cluster: Cluster, tmp_path: Path) -> None:
    @ftray.remote(resources={"place": 1}, copies=2, max_retries=0)
    def make() -> bytes:
        return b"x" * 1_000_000

    node = cluster.add_node(1, resources={"place": 1})
    ref = make.remote()
    assert ftray.wait([ref], timeout=LIMIT_S, fetch_local=False)[0]
    cluster.nodes.remove(node)
    node.process.kill()
    node.stop()
    assert ftray.get(ref, timeout=LIMIT_S) == b"x" * 1_000_000


@pytest.mark.usefixtures("cluster")
def test_a_timeout_ends_a_stopped_process_and_one_that_holds_the_gil() -> None:
    @ftray.remote(timeout_s=0.2, max_retries=1)
    def hang() -> Any:
        if ftray.get_runtime_context().get_attempt_number() == 0:
            os.kill(os.getpid(), signal.SIGSTOP)
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        ctypes.PyDLL(None).sleep(600)

    with pytest.raises(TaskTimeoutError) as caught:
        ftray.get(hang.remote(), timeout=LIMIT_S)
    assert (caught.value.attempts, caught.value.timeout_s) == (2, 0.2)
