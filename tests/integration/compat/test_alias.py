"""`ftray run` and `ftray.compat.install()`. A package in a temporary folder stands for an installed Ray."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.processes import ROOT

from ftray.cluster_utils import Cluster
from ftray.job_submission import JobSubmissionClient

PROGRAM = str(ROOT / "tests" / "support" / "programs" / "aliased_program.py")
RUN = (sys.executable, "-m", "ftray.cli", "run")
STORE_BYTES = 64 << 20
IMPORTS_IN_A_TASK = "ftray.remote(lambda: __import__('ray').__name__)"

heavy = pytest.mark.heavy


@pytest.fixture(scope="module", autouse=True)
def installed_ray(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("site")
    (folder / "ray").mkdir()
    (folder / "ray" / "__init__.py").write_text("__version__ = '1.2.3'\n")
    (folder / "ray" / "only_in_ray.py").touch()
    (folder / "sitecustomize.py").write_text("MINE = True\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join([str(folder), str(Path(__file__).parents[3])]))
        yield


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, nodes=1, include_dashboard=True, object_store_bytes=STORE_BYTES, fsync=False) as running:
        running.add_node(2, resources={"rare": 1})
        yield running


def finish(*command: str, stdin: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=stdin, capture_output=True, text=True, env={**os.environ, **variables})


def output(*command: str, **variables: str) -> str:
    done = finish(*command, **variables)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_ray_is_ftray_and_wins_over_the_installed_one() -> None:
    code = """
        import importlib.metadata, importlib.util, pickle, sys, sitecustomize, warnings
        assert importlib.util.find_spec("ray") and "ray" not in sys.modules
        import ftray, ray, ray.util.queue, ftray.util.queue
        from ray import _raylet, logger
        from ray.util.annotations import Deprecated, PublicAPI
        from ray.experimental.tqdm_ray import tqdm

        assert ray is ftray and sys.modules["ray.util.queue"] is ftray.util.queue
        assert ftray.util.queue.__spec__.name == "ftray.util.queue"
        assert ray.__version__ == importlib.metadata.version("ray") == "1.2.3" != ftray.VERSION
        assert not [each for each in importlib.metadata.distributions() if each.name == "ray" and not each.files]
        assert _raylet.ObjectRef is ray.ObjectRef and ray._private.worker.global_worker.mode is None
        assert sitecustomize.MINE and not any(path.endswith("startup") for path in sys.path)
        assert ray.util.annotations.PublicAPI(stability="beta")(int) is PublicAPI(int) is int
        assert list(tqdm(range(2), position=None, flush_interval_s=9)) == [0, 1]

        assert pickle.loads(b"cray.exceptions\\nRayError\\n.") is ftray.exceptions.RayError
        assert callable(pickle.loads(b"cray.cloudpickle.cloudpickle\\n_make_function\\n."))

        for name in ("ray.only_in_ray", "ray.util.nothing", "ray._private.nothing.deeper", "ray.workflow"):
            try:
                importlib.import_module(name)
            except ModuleNotFoundError as error:
                assert name.startswith(error.name)
            else:
                raise AssertionError(name)
        assert importlib.util.find_spec("ray.workflow") is None and not hasattr(ray, "only_in_ray")

        with warnings.catch_warnings(record=True) as caught:
            assert Deprecated(message="no more", warning=True)(lambda: 3)() == 3
        assert "no more" in str(caught[0].message)
    """
    output(*RUN, "-W", "always", "-c", textwrap.dedent(code))


def test_a_script_runs_as_under_python(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("import sys\nprint(__name__, sys.argv, sys.path, input())\nraise KeyError(7)\n")
    arguments = (str(script), "--json", "-h", "--", "-m", "")
    ours, pythons = (finish(*command, *arguments, stdin="typed\n") for command in (RUN, [sys.executable]))
    assert "typed" in ours.stdout and "KeyError: 7" in ours.stderr
    assert (ours.returncode, ours.stdout, ours.stderr) == (pythons.returncode, pythons.stdout, pythons.stderr)


def test_install_refuses_an_imported_ray() -> None:
    done = finish(sys.executable, "-c", "import ray, ftray; ftray.compat.install()")
    assert "RuntimeError: Ray is already imported" in done.stderr


@heavy
def test_a_module_ends_by_its_signal() -> None:
    assert finish(*RUN, "-m", "timeit", "import os, ray; os.kill(os.getpid(), 15)").returncode == -signal.SIGTERM


@heavy
def test_every_process_of_a_program_has_the_alias_and_rays_values(cluster: Cluster) -> None:
    variables = {**cluster.environ, "FTRAY_ADDRESS": "", "RAY_ADDRESS": cluster.address}
    found = json.loads(output(*RUN, PROGRAM, **variables))
    assert "node 1" in found["names"] and found["names"] == dict.fromkeys(found["names"], "ftray")
    assert found["values"] == {
        "completed": [7, True], "ready": True, "modes": [0, 1], "stores": [STORE_BYTES] * 3,
        "total store": 3 * STORE_BYTES, "taken MiB": 4, "exhausted is listed": False, "environment": {},
    }  # fmt: skip


@heavy
def test_a_job_keeps_its_ray_until_it_installs_the_alias(cluster: Cluster) -> None:
    code = f"""
        import ftray
        name = {IMPORTS_IN_A_TASK}
        print(ftray.get(name.remote()))
        ftray.compat.install(), ftray.compat.install()
        print(ftray.get(name.remote()), "object_store_memory" in ftray.cluster_resources())
    """
    assert output(sys.executable, "-c", textwrap.dedent(code), **cluster.environ) == "ray\nftray True\n"


@heavy
def test_a_node_that_an_aliased_program_starts_serves_other_jobs_as_usual() -> None:
    other = f"import ftray; print(ftray.get({IMPORTS_IN_A_TASK}.remote()))"
    code = f"""
        import os, subprocess, sys, ray as ftray
        address = ftray.init(num_cpus=1).address_info["address"]
        print(ftray.get({IMPORTS_IN_A_TASK}.remote()), flush=True)
        plain = {{**os.environ, "FTRAY_SETUP_HOOKS": "", "FTRAY_ADDRESS": address}}
        subprocess.run([sys.executable, "-c", {other!r}], env=plain, check=True)
    """
    assert output(*RUN, "-c", textwrap.dedent(code)) == "ftray\nray\n"


@heavy
@pytest.mark.parametrize(("as_ray", "python"), [(True, "python"), (False, "python -m ftray.cli run")])
def test_a_submitted_job_can_ask_for_the_alias(cluster: Cluster, as_ray: bool, python: str) -> None:
    client = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {cluster.token}"})
    code = f"import ray as ftray; print('got', ftray.get({IMPORTS_IN_A_TASK}.remote()))"
    job_id = client.submit_job(entrypoint=f'{python} -c "{code}"', as_ray=as_ray)
    assert "got ftray\n" in "".join(client.follow_job_logs(job_id))


@heavy
def test_joining_warns_of_ignored_settings(cluster: Cluster) -> None:
    code = "import ftray; ftray.init(_system_config={'task_max_retries': 11})"
    warnings = finish(sys.executable, "-c", code, FTRAY_ADRESS="x", **cluster.environ).stderr
    assert "did you mean FTRAY_ADDRESS?" in warnings and "_system_config['task_max_retries'] has no effect" in warnings


@heavy
def test_the_alias_holds_under_pytest(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text("import pytest\npytest.register_assert_rewrite('ftray')\n")
    (tmp_path / "test_it.py").write_text("def test_it():\n    import ray\n    assert ray.ObjectRef._on_completed\n")
    output(*RUN, "-m", "pytest", "-q", "-W", "error", str(tmp_path), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


@heavy
def test_arguments_that_only_ray_accepts() -> None:
    code = """
        import ray
        ray.init(local_mode=True)
        ray.cancel(ref := ray.put(-7))
        print(ray.get(ray.remote(name="")(lambda x: -x).remote(ref), timeout=-1))
    """
    assert output(*RUN, "-c", textwrap.dedent(code)) == "7\n"


@heavy
def test_the_joblib_backend_has_rays_name() -> None:
    pytest.importorskip("joblib")
    code = """
        import joblib, ray.util.joblib
        from ray.util.joblib.ray_backend import RayBackend
        ray.util.joblib.register_ray()
        with joblib.parallel_backend("ray", ray_remote_args={"num_cpus": 2}) as (backend, _):
            assert type(backend) is RayBackend and backend.ray_remote_args == {"num_cpus": 2}
    """
    output(*RUN, "-c", textwrap.dedent(code))


@heavy
def test_a_cluster_is_rays_unless_it_has_ftrays_arguments(tmp_path_factory: pytest.TempPathFactory) -> None:
    code = """
        import pytest, ray
        from ray.cluster_utils import Cluster

        with pytest.raises(RuntimeError, match="no head"):
            Cluster(False, True)
        cluster = Cluster()
        assert (cluster.address, cluster.head_node, cluster.list_all_nodes()) == (None, None, [])
        head, node = cluster.add_node(num_cpus=0), cluster.add_node(False, resources={"disk": 1})
        cluster.wait_for_nodes()
        assert cluster.gcs_address == node.gcs_address == f"127.0.0.1:{head.spec['port']}"
        for address in ("auto", cluster.address):
            ray.shutdown()
            assert ray.init(address).node_id == head.node_id and cluster.connect() and cluster.connected
        assert len(ray.nodes()) == 2 and cluster.worker_nodes == {node}
        node.kill_raylet()
        assert cluster.remaining_processes_alive()
        cluster.remove_node(node)
        cluster.wait_for_nodes()
        assert "disk" not in ray.cluster_resources()
        with pytest.raises(ValueError, match="attached to that node"):
            cluster.remove_node(head)
        cluster.connect()
        cluster.shutdown()
        assert not ray.is_initialized() and not head.any_processes_alive()

        with Cluster(heads=1, nodes=1, fsync=False) as own:
            assert own.connect().node_id == own.nodes[0].node_id
    """
    root = tmp_path_factory.mktemp("r")
    output(*RUN, "-c", textwrap.dedent(code), FTRAY_SESSION_ROOT=str(root))
    assert {path.name for path in root.glob("*/*")} == {"logs"}
