"""Projects under a real uv, editable installations and `py_executable`, with an index on loopback.

A driver moves its user's folder away before the node prepares anything, so the two share none of its files.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from support.package_index import Index, build_wheel
from support.processes import is_running, wait_until
from support.submitted_jobs import client_of, finished
from uv import find_uv_bin

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import RuntimeEnvSetupError

pytestmark = pytest.mark.heavy
long = (pytest.mark.slow, pytest.mark.long)

BUILD = f'[build-system]\nrequires = ["uv_build=={version("uv")}"]\nbuild-backend = "uv_build"\n'
PROGRAM = """
import json, os, subprocess, sys
from importlib import import_module, metadata
import ftray

def evaluate(expression):
    return eval(expression, {"v": lambda name: import_module(name).VERSION, "metadata": metadata, "os": os, "sys": sys})

def main():
    ftray.init(runtime_env={"config": {"eager_install": False}, **json.loads(os.environ.get("JOB_ENV", "{}"))})
    hidden = os.environ.get("HIDDEN")
    if hidden:
        os.rename(hidden, hidden + ".away")
    try:
        task = ftray.remote(evaluate).options(runtime_env=json.loads(os.environ.get("TASK_ENV", "{}")))
        print(json.dumps(ftray.get(task.remote(sys.argv[1]), timeout=40)))
    finally:
        if hidden:
            os.rename(hidden + ".away", hidden)

if __name__ == "__main__":
    main()
"""


@pytest.fixture(scope="module")
def index(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Index]:
    made = Index(tmp_path_factory.mktemp("index"))
    for name in ("rates", "kept", "plots", "added"):
        made.add(name, "1.0")
    made.add("rates", "2.0")
    # This package stands for an installation of ftray.
    link = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n{Path(ftray.__file__).parents[1]}\n"
    made.add("runtime", "1.0", files={"zz_runtime.pth": link})
    yield made
    made.close()


@pytest.fixture(scope="module", autouse=True)
def cluster(index: Index, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Its node has version 1.0 of `rates` and `kept`."""
    folder = tmp_path_factory.mktemp("node")
    for name in ("rates", "kept"):
        with zipfile.ZipFile(index.folder / f"{name}-1.0-py3-none-any.whl") as wheel:
            wheel.extractall(folder / "packages")
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("PIP_", "UV_", "VIRTUAL_ENV")) or "PROXY" in name.upper():
                patch.delenv(name)
        (folder / "uv.toml").write_text(f'python-downloads = "never"\nindex-url = "{index.url}"\n')
        patch.setenv("UV_CONFIG_FILE", str(folder / "uv.toml"))
        patch.setenv("UV_CACHE_DIR", str(folder / "cache"))
        patch.setenv("UV_PYTHON", os.path.realpath(sys.executable))
        patch.setenv("PIP_CONFIG_FILE", os.devnull)
        patch.setenv("PYTHONPATH", str(folder / "packages"))
        patch.syspath_prepend(folder / "packages")
        with Cluster(heads=1, nodes=0, head_num_cpus=2, include_dashboard=True) as made:
            patch.delenv("PYTHONPATH")
            yield made


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def library(folder: Path) -> None:
    pyproject = f'[project]\nname = "{folder.name}"\nversion = "5"\n{BUILD}'
    write(folder, {"pyproject.toml": pyproject, f"src/{folder.name}/__init__.py": "VERSION = '5'", "private.txt": ""})


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A workspace with a member, and with an editable folder, a built folder and a wheel beside it."""
    home = tmp_path_factory.mktemp("home")
    for name in ("shop/libs/member", "beside", "built"):
        library(home / name)
    build_wheel(home / "wheels", "vendored", "3")
    pyproject = f"""{BUILD}
[project]
name = "shop"
version = "7"
requires-python = ">=3.11"
dependencies = ["runtime", "rates>=2", "kept", "member", "beside", "built", "vendored"]
optional-dependencies.plots = ["plots"]
scripts.shop = "shop.cli:main"
[tool.uv]
workspace.members = ["libs/*"]
sources.member.workspace = true
sources.beside = {{ path = "../beside", editable = true }}
sources.built.path = "../built"
sources.vendored.path = "../wheels/vendored-3-py3-none-any.whl"
"""
    files = {
        "pyproject.toml": pyproject,
        ".gitignore": "_version.py\nignored.txt\n",
        ".env": "",
        "ignored.txt": "large",
        "src/shop/__init__.py": "from shop._version import VERSION",
        "src/shop/_version.py": "VERSION = '7'",
        "src/shop/cli.py": PROGRAM,
        "tools/main.py": PROGRAM,
        "tools/sibling.py": "VERSION = '9'",
    }
    write(home / "shop", files)
    return home / "shop"


def start(cluster: Cluster, cwd: Path, command: str, *arguments: str, **variables: object) -> Any:
    words = [find_uv_bin() if word == "uv" else word for word in shlex.split(command)]
    environ = os.environ | cluster.environ | {name: str(value) for name, value in variables.items()}
    return subprocess.run([*words, *arguments], cwd=cwd, env=environ, capture_output=True, text=True, timeout=50)


def result(*arguments: Any, **variables: object) -> Any:
    done = start(*arguments, **variables)
    assert done.returncode == 0 and "runs with" not in done.stderr, done.stderr
    return json.loads(done.stdout)


def test_workers_get_the_project_and_install_its_packages_once(cluster: Cluster, shop: Path) -> None:
    expression = """{
        "versions": [v(name) for name in "shop rates member beside built vendored sibling".split()],
        "metadata": metadata.version("member"),
        "commands": [os.popen("rates").read(), os.path.exists(sys.prefix + "/bin/shop")],
        "files": sorted(os.listdir()),
        "beside": sorted(os.listdir(sys.modules["beside"].__path__[0] + "/../..")),
        "installed again": __import__("kept").__file__.startswith(sys.prefix),
        "prefix": sys.prefix,
    }"""
    first = result(cluster, shop, "uv run tools/main.py", expression, HIDDEN=shop.parent)
    prefix = first.pop("prefix")
    assert first == {
        "versions": ["7", "2.0", "5", "5", "5", "3", "9"],
        "metadata": "5",
        "commands": ["2.0\n", True],
        "files": [".gitignore", "libs", "pyproject.toml", "src", "tools", "uv.lock"],
        "beside": ["pyproject.toml", "src"],
        "installed again": False,
    }
    write(shop, {"tools/sibling.py": "VERSION = '10'"})
    expression = "v('sibling'), sys.prefix, os.path.exists('main.py')"
    assert result(cluster, shop / "tools", "uv run main.py", expression, HIDDEN=shop.parent) == ["10", prefix, True]


@pytest.mark.parametrize(
    ("command", "module", "expected"),
    [
        ("uv run --extra plots --with added shop", "added plots rates", ["1.0", "1.0", "2.0"]),
        pytest.param("uv run -m shop.cli", "rates", ["2.0"], marks=long),
        pytest.param("uv run --with rates==1.0 tools/main.py", "rates", ["1.0"], marks=long),
        pytest.param("uv run --isolated tools/main.py", "rates", ["2.0"], marks=long),
        pytest.param("uv run --no-editable shop", "member", ["5"], marks=long),
        pytest.param("uv run --directory .. --project shop shop/tools/main.py", "member", ["5"], marks=long),
    ],
)
def test_ways_to_run_a_project(cluster: Cluster, shop: Path, command: str, module: str, expected: list[str]) -> None:
    expression = f"list(map(v, 'shop {module}'.split()))"
    assert result(cluster, shop, command, expression, HIDDEN=shop.parent) == ["7", *expected]


def test_a_client_sends_its_project(cluster: Cluster, shop: Path) -> None:
    variables = {"HIDDEN": shop.parent, "FTRAY_ADDRESS": f"ftray://{cluster.endpoints[0].removeprefix('tcp:')}"}
    assert result(cluster, shop, "uv run shop", "v('member'), v('rates')", **variables) == ["5", "2.0"]


@pytest.mark.slow
@pytest.mark.long
def test_fields_of_the_job_and_of_a_task_add_to_the_project(cluster: Cluster, shop: Path) -> None:
    fields = {"JOB_ENV": '{"working_dir": "tools"}', "TASK_ENV": '{"uv": ["added"]}', "HIDDEN": shop.parent}
    expression = "v('shop'), v('rates'), v('added'), os.path.exists('main.py')"
    assert result(cluster, shop, "uv run shop", expression, **fields) == ["7", "2.0", "1.0", True]


@pytest.mark.parametrize("sends", [1, 0])
def test_tasks_on_a_shared_disk_use_the_project_in_place(cluster: Cluster, shop: Path, sends: int) -> None:
    expression = "os.getcwd(), open('ignored.txt').read(), __import__('rates').__file__, v('beside'), sys.prefix"
    cwd, text, rates, beside, prefix = result(cluster, shop, "uv run shop", expression, FTRAY_SEND_PROJECT=sends)
    assert (cwd, text, beside) == (str(shop), "large", "5") and rates.startswith(f"{shop}/.venv/")
    assert (prefix != sys.prefix) == sends


@pytest.mark.slow
@pytest.mark.long
def test_a_script_with_its_own_dependencies_sends_only_modules(cluster: Cluster, tmp_path: Path) -> None:
    build_wheel(tmp_path / "wheels", "linked", "4")
    header = '# /// script\n# dependencies = ["runtime", "rates", "linked"]\n# ///\n'
    write(tmp_path, {"main.py": header + PROGRAM, "sibling.py": "", "diary.txt": ""})
    expression = "v('rates'), v('linked'), os.path.exists(__import__('sibling').__file__[:-10] + 'diary.txt')"
    variables = {"HIDDEN": tmp_path, "UV_CACHE_DIR": tmp_path / "cache"}
    assert result(cluster, tmp_path, "uv run -f wheels main.py", expression, **variables) == ["2.0", "4", False]


@pytest.fixture
def small(cluster: Cluster, tmp_path: Path) -> Path:
    pyproject = '[project]\nname = "p"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["runtime", "rates"]'
    write(tmp_path, {"pyproject.toml": pyproject, "main.py": PROGRAM})
    start(cluster, tmp_path, "uv sync").check_returncode()
    return tmp_path


def test_a_stale_lock_file_is_refused(cluster: Cluster, small: Path) -> None:
    write(small, {"pyproject.toml": (small / "pyproject.toml").read_text().replace('"rates"', '"rates<2"')})
    error = start(cluster, small, "uv run --frozen main.py 1").stderr
    assert "uv.lock is out of date: pyproject.toml has other requirements for rates" in error


def test_a_submitted_job_runs_its_project(cluster: Cluster, small: Path) -> None:
    client = client_of(cluster)
    expression = "open('out', 'w').write(v('rates')), '/environments/python-' in sys.modules['rates'].__file__"
    command = f'env -u PYTHONPATH uv run -q main.py "{expression}"'
    job = client.submit_job(entrypoint=command, runtime_env={"working_dir": small})
    assert finished(client, job)[1].strip() == "[3, true]"
    assert [file["path"] for file in client.fetch_job_files(job, small)["files"]] == ["out"]
    assert (small / "out").read_text() == "2.0"


def test_an_editable_installation_reaches_workers_without_uv_run(cluster: Cluster, small: Path) -> None:
    library(small / "mine")
    start(cluster, small, "uv pip install --python .venv -e mine").check_returncode()
    expression = "v('mine'), metadata.version('mine'), v('rates')"
    assert result(cluster, small, ".venv/bin/python main.py", expression, HIDDEN=small) == ["5", "5", "1.0"]


@pytest.fixture
def joined(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name, value in cluster.environ.items():
        monkeypatch.setenv(name, value)
    with ftray.init():
        yield


def submit(expression: str, **runtime_env: Any) -> Any:
    return ftray.remote(lambda: eval(expression, {"m": __import__})).options(runtime_env=runtime_env).remote()


@pytest.mark.usefixtures("joined")
def test_a_local_wheel_is_sent_and_keyed_by_its_content(tmp_path: Path) -> None:
    refs = []
    for build in (1, 2):
        wheel = build_wheel(tmp_path, "again", "1.0", files={"again/__init__.py": f"BUILD = {build}"})
        refs.append(submit("m('again').BUILD", pip=[str(wheel)]))
        wheel.unlink()
    assert ftray.get(refs, timeout=40) == [1, 2]


@pytest.mark.usefixtures("joined")
def test_py_executable_may_be_an_interpreter_without_ftray(cluster: Cluster, tmp_path: Path) -> None:
    start(cluster, tmp_path, "uv venv").check_returncode()
    start(cluster, tmp_path, "uv pip install --python .venv rates").check_returncode()
    expression = "m('sys').prefix, m('sys').flags.utf8_mode, m('rates').VERSION"
    ref = submit(expression, py_executable=f"{tmp_path}/.venv/bin/python -E -X utf8")
    assert ftray.get(ref, timeout=40) == (f"{tmp_path}/.venv", 1, "2.0")
    with pytest.raises(RuntimeEnvSetupError, match="/no/python cannot be run on this node"):
        ftray.get(submit("1", py_executable="/no/python"), timeout=40)


@pytest.mark.usefixtures("joined")
def test_py_executable_may_start_the_worker_as_its_child(small: Path) -> None:
    @ftray.remote(runtime_env={"working_dir": small, "py_executable": "uv run -q --locked"})
    class Rates:
        def look(self) -> tuple[str, int]:
            return __import__("runtime").VERSION, os.getpid()

    actor = Rates.remote()
    seen, pid = ftray.get(actor.look.remote(), timeout=40)
    assert seen == "1.0"
    ftray.kill(actor)
    wait_until(lambda: not is_running(pid), 20)
