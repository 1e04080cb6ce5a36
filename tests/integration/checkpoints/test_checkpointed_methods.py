"""The results of actors' methods are stored, and used while the class, its arguments and its files are the same."""

from __future__ import annotations

import pytest
from support.projects import Project, drivers

from ftray.cluster_utils import Cluster

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=0, head_num_cpus=1, fsync=False) as cluster, drivers(cluster.environ) as process:
        yield cluster, process


@pytest.fixture
def project(cluster, tmp_path):
    return Project(cluster[1], cluster[0].address, tmp_path)


def loads(project):
    """How many constructors have run since the last call."""
    path = project.folder / "loads.log"
    count = len(path.read_text()) if path.exists() else 0
    path.unlink(missing_ok=True)
    return count


MODEL = """
    import asyncio
    from pathlib import Path
    import tools
    @ftray.remote
    class Model:
        def __init__(self, path):
            with open("loads.log", "a") as log: log.write(".")
            self.weight = int(Path(path).read_text())
            self.offset = self.calls = 0
        @ftray.method(checkpoint=True)
        def predict(self, number):
            self.calls += 1
            return stamped(tools.scale(self.weight * int(Path(f"{number}.in").read_text())) + self.offset)
        def plain(self, number): return self.weight * number
        def set_offset(self, offset): self.offset = offset
"""
FILES = {"tools.py": "def scale(x): return x", "weights": "10", **{f"{number}.in": str(number) for number in range(4)}}
ALL = {"0", "1", "2", "3"}


@pytest.mark.parametrize("kind", ["serial", "threaded", "async"])
def test_a_pool_shares_its_results_and_an_unchanged_run_loads_no_model(project, kind):
    job = MODEL.replace("def predict", "async def predict") if kind == "async" else MODEL
    if kind != "serial":  # Calls that change the actor at the same time depend on each other's files.
        job = job.replace("self.calls += 1", "await asyncio.sleep(0)" if kind == "async" else "pass")
    job += f"""
    start()
    pool = [Model.options(max_concurrency={1 if kind == "serial" else 4}).remote("weights") for _ in sys.argv[1]]
    show(**{{str(n): pool[n % len(pool)].predict.remote(n) for n in range(4)}})
    """
    project.write({"job.py": job, **FILES})
    assert project.run("..").values == {"0": 0, "1": 10, "2": 20, "3": 30} and loads(project) == 2
    run = project.run("...")
    assert (run.ran, loads(project)) == (set(), 0), run.log
    project.write({"0.in": "7"})
    run = project.run("...")
    assert (run.values["0"], run.ran, loads(project)) == (70, {"0"}, 1), run.log
    assert "Model.predict: 1 ran because the file 0.in changed" in run.log
    project.write({"weights": "100"})
    assert project.run(".")[:2] == ({"0": 700, "1": 100, "2": 200, "3": 300}, ALL)
    project.write({"tools.py": "def scale(x): return -x"})
    assert project.run(".").values["1"] == -100


def test_the_constructors_arguments_and_earlier_calls_count(project):
    job = f"""{MODEL}
    start()
    model = Model.remote(ftray.remote(lambda: sys.argv and os.environ.get("NAME", "weights")).remote())
    before = model.predict.remote(ftray.remote(lambda: 1).remote())
    model.set_offset.remote(int(sys.argv[1]))
    show(before=before, after=model.predict.remote(1), other=Model.remote("2.in").predict.remote(1))
    """
    project.write({"job.py": job, **FILES})
    assert project.run("1").values == {"before": 10, "after": 11, "other": 2}
    assert project.run("2")[:2] == ({"before": 10, "after": 12, "other": 2}, {"after"})
    run = project.run("1")
    assert not run.ran and "ran again, without checkpoints: <lambda> (2), Model.set_offset (1)" in run.log


@pytest.mark.parametrize("method", ["predict", "plain"])
@pytest.mark.parametrize("finding", ["handle", "ftray.get_actor('model')"])
def test_a_task_depends_on_the_files_of_the_actor_that_it_calls(project, method, finding):
    job = f"""{MODEL}
    @ftray.remote(checkpoint=True)
    def use(handle, number):
        result = ftray.get({finding}.{method}.remote(number))
        return stamped(result if type(result) is int else result[0])
    start()
    model = Model.options(name="model").remote("weights")
    show(**{{str(n): use.remote({"model" if finding == "handle" else None}, n) for n in (1, 2)}})
    """
    project.write({"job.py": job, **FILES})
    project.run()
    loads(project)
    run = project.run()
    assert (run.ran, loads(project)) == (set(), 0), run.log
    assert ("calls were not repeated" in run.log) == (method == "plain")
    project.write({"weights": "3"})
    assert project.run().values == {"1": 3, "2": 6}


@pytest.mark.parametrize("concurrency", [1, 3])
def test_a_model_that_the_first_call_loads_counts_for_all_calls(project, concurrency):
    job = f"""
    import threading
    from pathlib import Path
    @ftray.remote(max_concurrency={concurrency})
    class Model:
        def __init__(self): self.weight, self.lock = None, threading.Lock()
        @ftray.method(checkpoint=True, num_returns=2)
        def predict(self, path):
            number = int(path.read_text())
            with self.lock: self.weight = self.weight or Path("weights").read_text()
            return stamped(int(self.weight) * number), bytes(100_000)
    start()
    model = Model.remote()
    results = [model.predict.remote(Path(f"{{n}}.in")) for n in range(4)]
    assert ftray.get(results[3][1]) == bytes(100_000)
    show(**{{str(n): each[0] for n, each in enumerate(results)}})
    """
    project.write({"job.py": job, **FILES})
    project.run()
    project.write({"0.in": "5"})
    assert project.run().ran == {"0"}
    project.write({"weights": "2"})
    assert project.run()[:2] == ({"0": 10, "1": 2, "2": 4, "3": 6}, ALL)


def test_a_variable_that_a_library_only_passes_in_a_scan_does_not_count(project):
    job = """
    import urllib.request
    @ftray.remote
    class Model:
        @ftray.method(checkpoint=True)
        def predict(self): return stamped(len(urllib.request.getproxies()))
    start(runtime_env={"env_vars": {"RUN_NUMBER": sys.argv[1]}})
    show(result=Model.remote().predict.remote())
    """
    project.write({"job.py": job})
    project.run("1")
    assert not project.run("2").ran


def test_a_constructor_that_was_put_off_fails_its_calls_as_usual(project):
    job = f"""{MODEL}
    start()
    try: show(result=Model.remote("weights").predict.remote(1))
    except ftray.exceptions.ActorDiedError as error: show(result=ftray.put(stamped("invalid literal" in str(error))))
    """
    project.write({"job.py": job, **FILES})
    project.run()
    project.write({"weights": "damaged"})
    assert project.run().values == {"result": True}
