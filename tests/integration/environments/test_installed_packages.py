"""`pip` and `uv` environments, installed from an index on loopback."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cloudpickle
import psutil
import pytest
from support.package_index import PASSWORD, Index, build_wheel, sha256
from support.processes import Driver, is_running, run_driver, wait_for_none, wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import RuntimeEnvSetupError
from ftray.job_submission import JobSubmissionClient

pytestmark = pytest.mark.heavy

slow = pytest.mark.slow


@pytest.fixture(scope="module")
def index(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Index]:
    made = Index(tmp_path_factory.mktemp("index"))
    for name in ("alpha", "beta", "onnode"):
        made.add(name, "1.0")
        made.add(name, "2.0")
    yield made
    made.close()


@pytest.fixture(scope="module", autouse=True)
def cluster(index: Index, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Its node has `onnode` 1.0, and the index in its pip configuration."""
    folder = tmp_path_factory.mktemp("node")
    with zipfile.ZipFile(index.folder / "onnode-1.0-py3-none-any.whl") as wheel:
        wheel.extractall(folder)
    # The empty values override /etc/pip.conf, so that no other index is asked.
    cleared = "extra-index-url =\nfind-links =\nconstraint =\nproxy =\n"
    (folder / "pip.conf").write_text(f"[install]\nindex_url = {index.url}\nretries = 0\n{cleared}")
    with pytest.MonkeyPatch.context() as patch:
        for name in [
            name for name in os.environ if name.upper().startswith(("PIP_", "UV_")) or "PROXY" in name.upper()
        ]:
            patch.delenv(name)
        patch.setenv("PIP_CONFIG_FILE", str(folder / "pip.conf"))
        patch.setenv("XDG_CONFIG_HOME", str(folder))
        patch.setenv("XDG_CONFIG_DIRS", str(folder))
        patch.setenv("PYTHONPATH", os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")]).rstrip(os.pathsep))
        patch.syspath_prepend(folder)
        yield ftray.init(num_cpus=2)
        ftray.shutdown()


def submit(expression: str, **runtime_env: Any) -> Any:
    """Evaluates the expression in a task, whose worker need not import this module."""

    def evaluate() -> Any:
        import importlib
        import subprocess

        def version(name: str) -> str:
            return str(importlib.import_module(name).VERSION)

        def shell(command: str) -> str:
            return subprocess.check_output(command, shell=True, text=True).strip()

        return eval(expression, {"version": version, "shell": shell, "sys": sys, "os": os})

    return ftray.remote(evaluate).options(runtime_env=runtime_env).remote()


def run(expression: str, **runtime_env: Any) -> Any:
    return ftray.get(submit(expression, **runtime_env), timeout=50)


def failure(**runtime_env: Any) -> str:
    with pytest.raises(RuntimeEnvSetupError) as caught:
        run("1", **runtime_env)
    return str(caught.value)


def installers(pid: int) -> list[psutil.Process]:
    """The installers of a node, and their children."""
    found = [each for each in psutil.Process(pid).children(recursive=True) if "runtime_envs.installer" in command(each)]
    return [*found, *(child for each in found for child in each.children(recursive=True))]


def command(process: psutil.Process) -> str:
    try:
        return " ".join(process.cmdline())
    except psutil.Error:
        return ""


def folders(cluster: Any) -> set[Path]:
    return set(Path(cluster.session_dir, "environments").glob("python-*"))


@pytest.mark.parametrize("tool", ["pip", pytest.param("uv", marks=slow)])
def test_packages_are_layered_over_the_node_s_and_win(index: Index, tool: str) -> None:
    index.add("top", "1.0", ["onnode>=2", "cloudpickle"])  # only the node has cloudpickle
    seen = run(
        """[version("top"), version("onnode"), shell("top"), shell("python -c 'import onnode, ftray; onnode.main()'"),
            shell(sys.executable + " -c 'import onnode; onnode.main()'"), sys.modules["cloudpickle"].__file__]""",
        **{tool: ["top"]},
    )
    assert seen == ["1.0", "2.0", "1.0", "2.0", "2.0", cloudpickle.__file__]
    assert run("version('onnode')") == "1.0"


@slow
def test_a_package_that_workers_have_imported_already_is_replaced(index: Index) -> None:
    sources = {f"cloudpickle/{each.name}": each.read_text() for each in Path(cloudpickle.__file__).parent.glob("*.py")}
    sources["cloudpickle/__init__.py"] += "\nVERSION = '99.0'\n"
    index.add("cloudpickle", "99.0", files=sources)
    assert run("sys.modules['cloudpickle'].VERSION", pip=["cloudpickle==99.0"]) == "99.0"
    (index.folder / "cloudpickle-99.0-py3-none-any.whl").unlink()


@slow
def test_the_node_s_packages_satisfy_requirements_and_their_scripts_see_the_environment(index: Index) -> None:
    assert run("shell('onnode'), shell('command -v onnode').startswith(sys.prefix)", uv=["onnode", "ftray"]) == (
        "1.0", True,
    )  # fmt: skip


@slow
def test_packages_that_break_workers_fail_only_their_own_work(index: Index) -> None:
    index.add("msgspec", "99.0", files={"msgspec/__init__.py": "raise ImportError('too new')"})
    env = {"uv": ["msgspec==99.0"]}
    assert "too new" in failure(**env)
    actor = ftray.remote(type("Broken", (), {"ping": lambda self: 1})).options(runtime_env=env).remote()
    with pytest.raises(RuntimeEnvSetupError, match="too new"):
        ftray.get(actor.ping.remote(), timeout=50)
    assert run("1") == 1
    wait_until(lambda: ftray.available_resources().get("CPU") == 2)


def test_a_file_and_a_list_share_one_installation(index: Index, tmp_path: Path) -> None:
    index.add("shared", "1.0")
    (tmp_path / "requirements.txt").write_bytes("# pinned\r\nshared==1.0\r\nalpha \\\r\n  <2\r\n".encode("utf-16"))
    refs = [submit("sys.prefix", pip=str(tmp_path / "requirements.txt")) for _ in range(3)]
    refs.append(submit("sys.prefix", pip={"packages": ["alpha <2", "shared==1.0"]}, env_vars={"OTHER": "1"}))
    assert len(set(ftray.get(refs, timeout=50))) == 1
    assert index.lookups("shared") == 1


@slow
@pytest.mark.parametrize("options", [[], ["--prefer-binary"]], ids=["by uv", "by pip"])
def test_nested_files_and_wheels_in_working_dir(tmp_path: Path, options: list[str]) -> None:
    project = tmp_path / "my project"
    build_wheel(project / "some wheels", "local", "3.0", ["beta", "linked"])
    build_wheel(project / "links", "linked", "4.0")
    (project / "lists").mkdir()
    (project / "lists" / "base.txt").write_text("-c limits.txt\n-f ../links\nmissing; python_version < '3'\n")
    (project / "lists" / "limits.txt").write_text("beta<${BELOW}\n")
    (project / "all.txt").write_text("-r lists\\base.txt\n./some wheels/local-3.0-py3-none-any.whl\n")
    env = {"working_dir": project, "env_vars": {"BELOW": "2"}}
    expression = "version('local'), version('beta'), version('linked')"
    field = {"packages": str(project / "all.txt"), "pip_install_options": options}
    assert run(expression, pip=field, **env) == ("3.0", "1.0", "4.0")
    # The files of an archive are read on the node.
    env["working_dir"] = shutil.make_archive(str(tmp_path / "packed"), "zip", project)
    field["packages"] = ["-r ${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}/all.txt"]
    assert run(expression, pip=field, **env) == ("3.0", "1.0", "4.0")


@slow
def test_a_changed_wheel_in_working_dir_is_installed_again(tmp_path: Path) -> None:
    for text in ("one", "two"):
        wheel = build_wheel(tmp_path, "mine", "1.0", files={"mine/__init__.py": f"VERSION = {text!r}"})
        assert run("version('mine')", uv=[wheel.name], working_dir=tmp_path) == text
    assert "does not exist on the node" in failure(uv=[wheel.name], working_dir=tmp_path, excludes=["*.whl"])


@slow
def test_hashes_are_verified(index: Index) -> None:
    good = sha256(index.folder / "alpha-1.0-py3-none-any.whl")
    assert run("version('alpha')", pip=["--require-hashes", "alpha==1.0 \\", f"--hash=sha256:{good}"]) == "1.0"
    assert good in failure(pip=[f"alpha==1.0 --hash=sha256:{'0' * 64}"])


@slow
def test_children_inherit_packages_or_replace_them() -> None:
    @ftray.remote(num_cpus=0)
    def versions() -> list[str | None]:
        from importlib import import_module, util

        return [import_module(name).VERSION if util.find_spec(name) else None for name in ("alpha", "beta")]

    @ftray.remote(runtime_env={"pip": ["alpha==1.0"]})
    class Parent:
        def child(self, env: Any) -> Any:
            return ftray.get(versions.options(runtime_env=env).remote())

    parent = Parent.remote()
    assert ftray.get(parent.child.remote({"env_vars": {"A": "1"}}), timeout=50) == ["1.0", None]
    assert ftray.get(parent.child.remote({"uv": ["beta"]}), timeout=50) == [None, "2.0"]


@slow
@pytest.mark.parametrize("way", ["line", "variable", "PIP_INDEX_URL", "UV_INDEX_URL", "option", "pip itself"])
def test_a_private_index_keeps_its_credentials(index: Index, cluster: Any, way: str) -> None:
    name = f"held{len(index.requests)}"
    index.add(name, "1.0")

    def env(password: str) -> dict[str, Any]:
        url = index.private_url(password)
        return {
            "line": {"pip": [f"--index-url {url}", name]},
            "variable": {"uv": [f"-i {index.private_url('${WORD}')}", name], "env_vars": {"WORD": password}},
            "option": {"uv": {"packages": [name], "uv_pip_install_options": [f"--index-url={url}", "--strict"]}},
            "pip itself": {"pip": {"packages": [name], "pip_install_options": ["-i", url, "--prefer-binary"]}},
        }.get(way, {"pip": [name], "env_vars": {way: url}})

    error = failure(**env("wrong-phrase"))
    assert name in error and "wrong-phrase" not in error
    assert way == "pip itself" or "check the credentials" in error
    index.release.clear()
    before = len(index.requests)
    ref = submit(f"version({name!r})", **env(PASSWORD))
    wait_until(lambda: index.requests[before:], 30)
    assert PASSWORD not in "".join(map(command, installers(os.getpid())))
    index.release.set()
    assert ftray.get(ref, timeout=50) == "1.0"
    assert not index.lookups(name)
    files = [each for each in Path(cluster.session_dir).rglob("*") if each.is_file() and not each.is_symlink()]
    kept = [each for each in files if "gcs" not in each.parts and b"-phrase" in each.read_bytes()]
    assert not kept


def test_a_failure_reaches_all_waiters_and_a_later_attempt_succeeds(index: Index, cluster: Any) -> None:
    before = folders(cluster)
    env = {"pip": ["late"]}
    actor = ftray.remote(type("Late", (), {"ping": lambda self: 1})).options(runtime_env=env, max_restarts=-1).remote()
    for ref in [actor.ping.remote(), *(submit("1", **env) for _ in range(3))]:
        with pytest.raises(RuntimeEnvSetupError, match=r"(?s)could not be installed: uv exited.*late"):
            ftray.get(ref, timeout=50)
    wait_for_none(lambda: folders(cluster) - before)
    index.add("late", "1.0")
    assert run("version('late')", **env) == "1.0"


@slow
def test_checks_report_only_new_conflicts(index: Index) -> None:
    index.add("needy", "1.0", ["absent"])
    field = {"packages": ["needy"], "pip_install_options": ["--no-deps"]}
    assert run("version('needy')", pip=field) == "1.0"
    assert "absent" in failure(pip={**field, "pip_check": True})
    assert run("version('alpha')", uv={"packages": ["alpha"], "uv_check": True}) == "2.0"


@slow
def test_the_requested_version_of_the_tool_runs(index: Index) -> None:
    index.add("pip", "99.0", files={"pip/__main__.py": "raise SystemExit('this is pip 99')"})
    assert "this is pip 99" in failure(pip={"packages": ["alpha"], "pip_version": "==99.0"})
    index.add("uv", "99.0", files={"uv/__init__.py": "def main():\n    raise SystemExit('this is uv 99')"})
    assert "this is uv 99" in failure(uv={"packages": ["alpha"], "uv_version": "99.0"})
    assert run("version('alpha')", uv={"packages": ["alpha"], "uv_version": "<99"}) == "2.0"


@slow
def test_a_stuck_installer_delays_nothing_else_and_is_stopped(index: Index, cluster: Any) -> None:
    index.add("heldup", "1.0")
    index.release.clear()
    before = folders(cluster)
    assert "within 1 s" in failure(uv=["heldup"], config={"setup_timeout_seconds": 1})
    wait_for_none(lambda: folders(cluster) - before)
    asked = index.lookups("heldup")
    refs = [submit("1", uv=["heldup"]) for _ in range(4)]
    wait_until(lambda: index.lookups("heldup") > asked, 30)
    running = installers(os.getpid())
    assert run("version('beta')", uv=["beta==1.0"]) == "1.0"
    running[0].kill()
    for ref in refs:
        with pytest.raises(RuntimeEnvSetupError, match="it was killed"):
            ftray.get(ref, timeout=50)
    wait_for_none(lambda: [each for each in running if is_running(each.pid)])
    index.release.set()
    assert run("version('heldup')", uv=["heldup"]) == "1.0"


@slow
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.cold_starts
def test_installation_starts_at_init_and_ends_with_the_node(index: Index, signum: int) -> None:
    name = f"heldeager{signum:d}"
    index.release.clear()
    code = f"""
        import time
        ftray.init(num_cpus=1, runtime_env={{"pip": [{name!r}]}})
        time.sleep(60)
    """
    with Driver(code) as driver:
        wait_until(lambda: index.lookups(name), 30)
        running = installers(driver.process.pid)
        running[0].parent().send_signal(signum)
        wait_for_none(lambda: [each for each in running if is_running(each.pid)])
    index.release.set()


@slow
def test_a_cluster_installs_eagerly_and_collects_what_no_job_uses(index: Index) -> None:
    index.add("everywhere", "1.0")
    run_driver(
        """
        import sys
        from pathlib import Path
        from ftray.cluster_utils import Cluster
        from support.processes import wait_for_none, wait_until

        with Cluster(initialize_head=True, head_node_args={"num_cpus": 0}) as cluster:
            nodes = [cluster.add_node(num_cpus=1) for _ in range(2)]
            scripts = lambda: [each for node in nodes for each in Path(node.session_dir).glob("*/*/bin/everywhere")]
            cluster.connect(runtime_env={"uv": ["unasked"], "config": {"eager_install": False}})
            ftray.shutdown()
            cluster.connect(runtime_env={"uv": ["everywhere"]})
            wait_until(lambda: len(scripts()) == 2, 30)
            assert Path(ftray.get(ftray.remote(lambda: sys.prefix).remote()), "bin", "everywhere") in scripts()
            ftray.shutdown()
            wait_for_none(scripts)
        """,
        50, {"FTRAY_ENVIRONMENT_BYTES_MAX": "1"},
    ).close()  # fmt: skip
    assert (index.lookups("everywhere"), index.lookups("unasked")) == (2, 0)


@slow
def test_local_mode_says_that_it_installs_nothing() -> None:
    with Driver("""
        ftray.init(local_mode=True, runtime_env={"pip": ["absent"]})
        assert ftray.get([ftray.remote(lambda: 1).remote() for _ in range(2)]) == [1, 1]
    """) as driver:
        assert driver.finish() == 0 and driver.err.count("local mode does not install") == 1, driver.dump()


@slow
def test_a_submitted_job_and_its_tasks_get_the_packages(index: Index, tmp_path: Path) -> None:
    (tmp_path / "requirements.txt").write_text(f"-i {index.private_url()}\nalpha==1.0\n", "utf-16")
    (tmp_path / "job.py").write_text(
        "import alpha, ftray\nprint('task', ftray.get(ftray.remote(lambda: alpha.VERSION).remote()))\n"
    )
    with Cluster(heads=1, head_num_cpus=2, include_dashboard=True, fsync=False) as other:
        client = JobSubmissionClient(other.dashboard_urls[0], headers={"Authorization": f"Bearer {other.token}"})
        env = {"working_dir": str(tmp_path), "pip": str(tmp_path / "requirements.txt")}
        job_id = client.submit_job(entrypoint="alpha && python job.py", runtime_env=env)
        logs = "".join(client.follow_job_logs(job_id))
        assert logs.splitlines()[-2:] == ["1.0", "task 1.0"], logs
        job_id = client.submit_job(entrypoint="true", runtime_env={"uv": [f"-i {index.private_url()}", "absent"]})
        logs += "".join(client.follow_job_logs(job_id))
        failed = client.get_job_info(job_id)
        assert failed.status == "FAILED" and "absent" in (failed.message or "")
        assert PASSWORD not in logs + repr(client.list_jobs())


@pytest.mark.parametrize("tool", ["pip", "uv"])
def test_libraries_are_preloaded_in_the_environments_interpreter(tool: str) -> None:
    @ftray.remote(runtime_env={tool: ["alpha==2.0"], "preload": ["alpha", "numpy"]})
    def facts() -> tuple[str, bool, bool]:
        import alpha
        import numpy  # noqa: F401

        from ftray.base.preload.imports import was_preloaded

        return alpha.VERSION, was_preloaded("alpha"), was_preloaded("numpy")

    assert ftray.get(facts.remote(), timeout=50) == ("2.0", True, True)
