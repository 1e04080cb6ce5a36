"""Jobs that use pydantic, numba, loguru and pandas resume, and notice edits. Each is skipped without its library."""

from __future__ import annotations

from importlib.util import find_spec

import pytest
from support.projects import Project, drivers

from ftray.cluster_utils import Cluster

pytestmark = [pytest.mark.heavy, pytest.mark.slow, pytest.mark.cold_starts]

LIBRARIES = {
    "pydantic": """
        import pydantic
        class Order(pydantic.BaseModel):
            "An order."
            count: int = pydantic.Field(0, description="how many")
            @pydantic.field_validator("count")
            @classmethod
            def scaled(cls, count): return count * <N>
            @pydantic.model_validator(mode="after")
            def whole(self): return self
        SAMPLE = Order(count=0)
        def work(): return Order(count=1).count + SAMPLE.count
    """,
    "numba": """
        import numba
        FACTOR = <N>
        @numba.njit
        def kernel(x): return x * FACTOR
        if "again" in __import__("sys").argv:
            kernel(1.0)
        def work(): return kernel(1)
    """,
    "loguru": """
        from loguru import logger
        def work():
            logger.trace("working")
            return <N>
    """,
    "pandas": """
        import pandas
        LIMIT = <N>
        def work(): return len(pandas.DataFrame({"x": [1, 2, 3]}).query("x <= @LIMIT"))
    """,
}
JOB = """
        @ftray.remote(checkpoint=True)
        def task(): return stamped(work())
        start()
        show(task=task.remote())
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        yield cluster, process


@pytest.mark.parametrize(
    ("library", "place"),
    [(x, place) for x in LIBRARIES for place in ("module", "script") if (x, place) != ("pandas", "script")],
)
def test_a_job_resumes_until_it_is_edited(cluster, tmp_path, library, place):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    if (library, place) == ("loguru", "script"):  # Its default sink, stderr, cannot be pickled.
        source = LIBRARIES[library] + "    logger.remove()\n"
    else:
        source = LIBRARIES[library]
    project = Project(cluster[1], cluster[0].address, tmp_path)
    for number, arguments, ran in ((1, (), {"task"}), (1, ("again",), set()), (2, (), {"task"})):
        code = source.replace("<N>", str(number))
        project.write(
            {"job.py": code + JOB if place == "script" else "        from lib import work" + JOB, "lib.py": code}
        )
        run = project.run(*arguments)
        assert run[:2] == ({"task": number}, ran), run.log
