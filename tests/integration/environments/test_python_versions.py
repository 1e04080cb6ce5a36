"""Drivers, nodes and heads with another Python minor version are refused; a whole cluster may change its version."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from ftray.base.wire import handshake
from ftray.cluster_utils import Cluster
from ftray.exceptions import FtrayError

BOTH_VERSIONS = rf"runs Python 3\.99, but .* runs Python 3\.{sys.version_info.minor}"


@pytest.fixture
def upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """After a call, this process and new ones state version 3.99."""
    (tmp_path / "sitecustomize.py").write_text("from ftray.base.wire import handshake\nhandshake.PYTHON_MINOR = 99\n")

    def apply() -> None:
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
        monkeypatch.setattr(handshake, "PYTHON_MINOR", 99)

    return apply


def test_a_driver_and_a_node_are_refused(upgrade: Callable[[], None]) -> None:
    with Cluster(heads=1) as cluster:
        upgrade()
        for join in (cluster.connect, cluster.add_node):
            with pytest.raises(FtrayError, match=BOTH_VERSIONS):
                join()


@pytest.mark.slow
@pytest.mark.parametrize(("heads", "nodes"), [(1, 1), (3, 0)])
def test_a_head_is_refused_until_all_have_stopped(upgrade: Callable[[], None], heads: int, nodes: int) -> None:
    with Cluster(heads=heads, nodes=nodes) as cluster:
        upgrade()
        cluster.stop_head(0)
        with pytest.raises(FtrayError, match=BOTH_VERSIONS):
            cluster.restart_head(0)
        for node in list(cluster.nodes):
            cluster.remove_node(node, allow_graceful=False)
        for index in range(heads):
            cluster.kill_head(index)
        cluster.restart_heads(range(heads))
        assert cluster.add_node().ready["python_minor"] == 99
