"""pytest fixtures that provide a cluster and inject faults into it.

    @pytest.mark.ftray_cluster(heads=1, nodes=2, num_cpus=2)
    def test_the_job_survives(ftray_cluster, chaos):
        with chaos.repeatedly("kill worker", every_s=0.5):
            assert ftray.get(job.remote()) == 42

Role: shell. pytest loads it wherever ftray is installed.

Rule: every pytest run loads it, so it imports the rest of ftray only when a fixture is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from ftray.chaos.manual import Chaos
    from ftray.cluster_utils import Cluster

MARKER = "ftray_cluster"
pytest_plugins = ["ftray.sim.pytest_plugin"]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        f"{MARKER}(heads=1, nodes=2, all_faults=False, **more): the cluster of the fixture. With all_faults its "
        "network, disks and memory can fail too; the rest are arguments of ftray.cluster_utils.Cluster",
    )


@pytest.fixture
def ftray_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A cluster of one head and two nodes, to which this process is connected; it ends with the test. The
    program under test may call `ftray.init`, which joins it."""
    from ftray.chaos.layered import LayeredCluster
    from ftray.chaos.manual import hosting
    from ftray.cluster_utils import Cluster

    marker = request.node.get_closest_marker(MARKER)
    arguments = {"heads": 1, "nodes": 2, **(marker.kwargs if marker is not None else {})}
    kind = LayeredCluster if arguments.pop("all_faults", False) else Cluster
    with hosting(lambda: kind(**arguments)) as cluster:
        yield cluster


@pytest.fixture
def chaos(ftray_cluster: Cluster) -> Iterator[Chaos]:
    """Injects faults into that cluster; see `ftray.chaos.manual`."""
    from ftray.chaos.manual import Chaos

    made = Chaos(ftray_cluster)
    yield made
    made.close()
