"""Checkpoints of the release 5f46064, which have no evidence, are still used."""

from __future__ import annotations

import pytest
from support.projects import Project, drivers
from support.release_cluster import extract

from ftray.cluster_utils import Cluster

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts, pytest.mark.needs("history")]

FILES = {
    "job.py": """
        import argparse, dataclasses, helper
        args = argparse.Namespace(scale=2, verbose=False)

        @dataclasses.dataclass
        class Point:
            "A docstring."
            x: int

        @ftray.remote(checkpoint=True)
        def make(number):
            import late
            return stamped(helper.scale(number) * args.scale + late.N)

        @ftray.remote(checkpoint=True)
        def large(point):
            return bytes(33_000 + point.x)

        @ftray.remote(checkpoint=True)
        def combine(pair, data, point):
            return stamped(pair[0] + len(data) + point.x)

        @ftray.remote
        def parent():
            return ftray.get(make.remote(5))

        def closure(offset):
            return ftray.remote(checkpoint=True)(lambda: stamped(offset))

        start()
        made = make.remote(1)
        refs = {"combined": combine.remote(made, large.remote(Point(1)), ftray.put(Point(2))), "made": made}
        refs.update(again=make.remote(1), child=parent.remote(), closure=closure(3).remote())
        show(**refs, **{name: make.remote(9) for name in sys.argv[1:]})
    """,
    "helper.py": "def scale(x): return 10 * x",
    "late.py": "N = 1",
}


@pytest.mark.parametrize("mode", ["cluster", "local"])
def test_they_are_used_on_the_users_word_until_their_code_changes(tmp_path, mode):
    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        project = Project(process, cluster.address if mode == "cluster" else "local", tmp_path)
        project.write(FILES)
        project.variables["FTRAY_TRUST_CHECKPOINTS"] = "1"
        stored = project.run_on_release(extract("5f46064", tmp_path)).values
        for ran in ({"new"}, set()):
            run = project.run("new")
            assert run[:2] == ({**stored, "new": 181}, ran), run.log
            assert "had files that were not checked (its result is from a release before 0.3.0)" in run.log
        project.write({"helper.py": "def scale(x): return 20 * x"})
        assert project.run("new").ran == {"combined", "made", "again", "child", "new"}
