"""What a lock file means for another platform, and when a node takes a folder for the driver's."""

from __future__ import annotations

import io
import os
import shutil
import tomllib
import zipfile
from pathlib import Path

import msgspec
import pytest

from ftray.driver.project_packing import pack_project
from ftray.driver.projects.discovery import Found, Source, discover
from ftray.driver.projects.locks import Lock, changed_requirements
from ftray.driver.projects.pinning import Pinning, read_lock
from ftray.exceptions import RuntimeEnvSetupError
from ftray.raylet.runtime_envs.packages import package_uri
from ftray.raylet.runtime_envs.pins import PINS_FILE, Pin, Pins
from ftray.raylet.runtime_envs.plans import plan_for
from ftray.raylet.runtime_envs.shared_folders import is_here, witness_of
from ftray.runtime_env import RuntimeEnv

PUBLIC = 'version = "1"\nsource = { registry = "https://pypi.org/simple" }'
LOCK = f"""version = 1
[[package]]
name = "app"
version = "1"
source = {{ virtual = "." }}
dependencies = [{{ name = "tensor" }}, {{ name = "cocoa", marker = "sys_platform == 'darwin'" }}]
optional-dependencies.plots = [{{ name = "plots" }}]
metadata.requires-dist = [{{ name = "tensor", specifier = ">=1,<2" }}]
[[package]]
name = "tensor"
version = "1"
source = {{ registry = "https://own.example/simple" }}
dependencies = [{{ name = "cuda", marker = "sys_platform == 'linux'" }}]
wheels = [
    {{ url = "https://own.example/tensor.whl", hash = "sha256:ab" }},
]
[[package]]
name = "cuda"
{PUBLIC}
dependencies = [{{ name = "blas", marker = "extra != 'extra-3-app-plots'" }}, {{ name = "tensor" }}]
[[package]]
name = "blas"
{PUBLIC}
[[package]]
name = "cocoa"
{PUBLIC}
[[package]]
name = "plots"
{PUBLIC}
"""


def test_another_platform_gets_its_own_packages_each_from_its_index(tmp_path: Path) -> None:
    for name in ("tensor", "cocoa", "ftray"):
        (tmp_path / f"{name}-1.dist-info").mkdir()
    (tmp_path / "pyproject.toml").write_text('[[tool.uv.index]]\nname = "own"\nurl = "https://own.example/simple/"')
    data = Pinning(str(tmp_path), Lock(LOCK), [str(tmp_path)], 1 << 20).archive()
    pins = msgspec.json.decode(zipfile.ZipFile(io.BytesIO(data)).read(PINS_FILE), type=Pins)
    private = ["--index own=https://own.example/simple/", "tensor==1 --hash=sha256:ab"]
    assert [step["packages"] for step in pins.steps(pins.platform, "")] == [["cocoa==1"], private]
    public = [
        "cuda==1 ; (sys_platform == 'linux')",
        "blas==1 ; (python_version >= '3') and (sys_platform == 'linux')",
        "cocoa==1 ; (sys_platform == 'darwin')",
    ]
    assert [step["packages"] for step in pins.steps("other", "")] == [public, private]


def test_another_platform_resolves_the_dependencies_that_are_not_locked() -> None:
    pins = Pins("win-amd64", [Pin("a", "1", is_locked=False), Pin("win", "2", is_locked=False, is_dependency=True)])
    assert pins.steps("other", "") == [{"packages": ["a==1"], "constraints": ["a==1", "win==2"], "uv_check": False}]


@pytest.mark.parametrize(
    ("dependencies", "changed"),
    [('"Tensor <2, >=1"', []), ('"tensor>=2"', ["tensor"]), ('"tensor>=1,<2", "new"', ["new"]), ("", ["tensor"])],
)
def test_changed_requirements_are_named(dependencies: str, changed: list[str]) -> None:
    pyproject = tomllib.loads(f"project.dependencies = [{dependencies}]")
    assert changed_requirements(Lock(LOCK).packages[0], pyproject) == changed


@pytest.mark.parametrize("text", ["", "<<<<<<< HEAD", "version = 2", "version = 1\npackage = [1]"])
def test_a_damaged_lock_file_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "uv.lock").write_text(text)
    with pytest.raises(RuntimeEnvSetupError, match="write it again with `uv lock`"):
        read_lock(str(tmp_path))


@pytest.mark.parametrize(
    ("times_on_node", "is_same"), [((1, 5), True), ((1, 6), True), ((1, 4), False), ((7, 7), False)],
    ids=["shared", "edited since", "an older image", "another checkout"],
)  # fmt: skip
def test_a_node_recognises_the_driver_s_folder(tmp_path: Path, times_on_node: tuple[int, int], is_same: bool) -> None:
    witness = witness_of({str(tmp_path / "a.py"): 10**9, str(tmp_path / "b.py"): 5 * 10**9})
    for name, time_s in zip(("a.py", "b.py"), times_on_node):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (time_s, time_s))
    assert is_here(witness) == is_same
    shutil.rmtree(tmp_path)
    assert not is_here(witness)


def test_a_wheel_that_only_the_node_has_is_installed_again_after_a_change(tmp_path: Path) -> None:
    wheel = tmp_path / "a-1-py3-none-any.whl"
    for packages in ([str(wheel)], [f"--find-links {tmp_path}", "a"]):
        wheel.write_text("1")
        before = plan_for(RuntimeEnv(pip=packages)).installation
        assert plan_for(RuntimeEnv(pip=packages)).installation == before
        wheel.write_text("22")
        assert plan_for(RuntimeEnv(pip=packages)).installation != before


class Store:
    bytes_max = 1_000
    session = b""

    def upload(self, field: str, full: str, data: bytes, suffix: str) -> str:
        self.names = zipfile.ZipFile(io.BytesIO(data)).namelist()
        return package_uri(data, suffix)


def test_a_project_over_the_limit_sends_its_modules_and_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "main.py").touch()
    (tmp_path / "data").write_bytes(bytes(2_000))
    store = Store()
    pack_project(store, Found(str(tmp_path), [], [Source(str(tmp_path), [], None)], []), {}, ())
    assert store.names == ["main.py"] and "only the .py files" in caplog.text and "data (2,000 bytes)" in caplog.text


def test_an_editable_installation_is_found_by_its_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    info = tmp_path / "site-packages" / "flat-1.dist-info"
    for folder in (info, tmp_path / "repo" / "flat_module", tmp_path / "repo" / "data"):
        folder.mkdir(parents=True)
    (info / "top_level.txt").write_text("flat_module")
    (info / "direct_url.json").write_text(f'{{"url": "file://{tmp_path}/repo", "dir_info": {{"editable": true}}}}')
    monkeypatch.syspath_prepend(info.parent)
    monkeypatch.syspath_prepend(tmp_path / "repo")
    assert Source(f"{tmp_path}/repo", [f"{tmp_path}/repo"], ["flat_module"]) in discover().sources


@pytest.mark.parametrize("command", [["python"], "python 'x", "a\0", "x" * 9_000], ids=range(4))
def test_a_bad_py_executable_is_refused(command: object) -> None:
    with pytest.raises((TypeError, ValueError), match="py_executable"):
        RuntimeEnv(py_executable=command)
