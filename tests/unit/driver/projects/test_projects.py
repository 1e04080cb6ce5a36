"""What a driver finds and sends of its project, and when a node takes a folder for the driver's."""

from __future__ import annotations

import io
import os
import shutil
import sys
import sysconfig
import zipfile
from pathlib import Path
from site import addsitedir

import msgspec
import pathspec  # noqa: F401  Packing imports it late, when a test has taken the installed packages off the path.
import pytest
from uv import find_uv_bin

from ftray.base.requirements import Option
from ftray.driver.project_packing import pack_project
from ftray.driver.projects import selection
from ftray.driver.projects.discovery import Found, Source, discover
from ftray.driver.projects.uv_command import parse_run
from ftray.raylet.runtime_envs.packages import package_uri
from ftray.raylet.runtime_envs.plans import plan_for
from ftray.raylet.runtime_envs.project_description import Project
from ftray.raylet.runtime_envs.shared_folders import Listing, has_folder, libc_version, listing_of, site_digest
from ftray.runtime_env import PROJECT_VARIABLE, RuntimeEnv


def test_uv_s_options_end_where_the_command_begins() -> None:
    words = ["-q", "run", "-nqp3.12", "--extra", "run", "--python-preference", "system", "-w=a", "x.py", "--extra", "b"]
    run = parse_run(find_uv_bin(), words, "")
    assert run.values("--extra") == ["run"] and run.command == ["x.py", "--extra", "b"]
    assert {Option("--python", "3.12"), Option("--with", "a"), Option("--no-cache")} < set(run.options)
    assert parse_run(find_uv_bin(), ["tool", "run", "x"], "") is None


def test_conflicting_extras_that_fit_equally_are_not_guessed() -> None:
    def changes(options: list[str]) -> set[str]:
        if {"--extra=cpu", "--extra=gpu"} <= set(options):
            raise ValueError
        return set() if "--extra=cpu" in options or "--extra=gpu" in options else {"tensor"}

    with pytest.raises(ValueError, match="fits each of --extra=cpu, --extra=gpu, which conflict"):
        selection.complete(changes, ["project.optional-dependencies = { cpu = [], gpu = [], other = [] }"])


@pytest.mark.parametrize(
    ("is_copy", "is_edited", "is_used"),
    [(False, False, True), (False, True, True), (True, False, True), (True, True, False)],
    ids=["shared", "shared and edited since", "an exact image", "an image with another version of one file"],
)
def test_a_node_recognises_the_driver_s_folder(tmp_path: Path, is_copy: bool, is_edited: bool, is_used: bool) -> None:
    folder = tmp_path / "driver"
    folder.mkdir()
    for time_s, name in enumerate(("old.py", "middle.py", "new.py")):
        (folder / name).touch()
        os.utime(folder / name, (time_s, time_s))
    listing = listing_of(str(folder), {os.fsencode(x.name): (0, x.stat().st_mtime_ns) for x in folder.iterdir()})
    if is_copy:
        folder = shutil.copytree(folder, tmp_path / "node")
    if is_edited:
        (folder / "middle.py").touch()
    assert has_folder(str(folder), listing) == is_used
    shutil.rmtree(folder)
    assert not has_folder(str(folder), listing)


@pytest.mark.parametrize(("is_own_disk", "is_used"), [(True, False), (False, True)], ids=["a cloned disk", "NFS"])
def test_another_machine_s_changed_folder_counts_only_on_a_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_own_disk: bool, is_used: bool
) -> None:
    (tmp_path / "a.py").touch()
    files = {b"a.py": (0, (tmp_path / "a.py").stat().st_mtime_ns), b"deleted.py": (0, 0)}
    listing = msgspec.msgpack.encode(Listing(files, tmp_path.stat().st_ino, "another machine"))
    with monkeypatch.context() as patch:
        patch.setattr(os.path, "exists", lambda path: is_own_disk)
        patch.delattr(os, "stat")  # On NFS, its answer may be old.
        answer = has_folder(str(tmp_path), listing)
    assert answer == is_used
    files[b"deleted.py"] = (0, 2**62)  # The driver has made it after the last change here.
    assert not has_folder(str(tmp_path), listing_of(str(tmp_path), files))


@pytest.mark.parametrize("difference", ["", "processor", "older C library", "a package more"])
def test_a_shared_venv_is_used_only_if_it_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, difference: str
) -> None:
    site = str(tmp_path)
    libc = (99,) if difference == "older C library" else libc_version()
    project = Project(sites={site: site_digest(site)}, libc=libc, recipe=package_uri(b"", "zip"))
    if difference == "processor":
        monkeypatch.setitem(sysconfig.get_config_vars(), "EXT_SUFFIX", ".cpython-311-riscv64-linux-gnu.so")
    if difference == "a package more":
        (tmp_path / "a-1.dist-info").mkdir()
    plan = plan_for(RuntimeEnv(env_vars={PROJECT_VARIABLE: project.encode()}), {})
    assert (plan.linked_sites, plan.recipe) == (([], project.recipe) if difference else ([site], ""))


def test_a_wheel_that_only_the_node_has_is_installed_again_after_a_change(tmp_path: Path) -> None:
    wheel = tmp_path / "a-1-py3-none-any.whl"
    for packages in ([str(wheel)], [f"--find-links {tmp_path}", "a"]):
        wheel.write_text("1")
        before = plan_for(RuntimeEnv(pip=packages), {}).installation
        assert plan_for(RuntimeEnv(pip=packages), {}).installation == before
        wheel.write_text("22")
        assert plan_for(RuntimeEnv(pip=packages), {}).installation != before


class Store:
    bytes_max = 1_000
    session = b""

    def __init__(self) -> None:
        self.packages: dict[str, bytes] = {}

    def upload(self, field: str, full: str, data: bytes, suffix: str) -> str:
        self.packages[package_uri(data, suffix)] = data
        return package_uri(data, suffix)

    def archive(self, uri: str) -> zipfile.ZipFile:
        return zipfile.ZipFile(io.BytesIO(self.packages[uri]))


def test_a_project_over_the_limit_sends_its_modules_and_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "main.py").touch()
    (tmp_path / "data").write_bytes(bytes(2_000))
    store = Store()
    project = pack_project(store, Found(str(tmp_path), [], [Source(str(tmp_path), [], None)], []), {}, ())
    assert store.archive(project.folders[0].uri).namelist() == ["main.py"]
    assert "only the .py files" in caplog.text and "data (2,000 bytes)" in caplog.text


HOOK = """
import sys
from importlib.util import spec_from_file_location

class Finder:
    def find_spec(name, path=None, target=None):
        return spec_from_file_location(name, "REPO/%s/__init__.py") if name == "scoring" else None

sys.meta_path.append(Finder)
"""


@pytest.mark.parametrize("kind", ["a folder", "a hook", "a hook that renames", "a tree of links"])
@pytest.mark.parametrize("has_metadata", [True, False])
def test_an_editable_installation_of_any_kind_is_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, has_metadata: bool
) -> None:
    site, repo = tmp_path / "site-packages", tmp_path / "repo"
    package = repo / ("lib" if kind == "a hook that renames" else "scoring")
    tree = repo / "build" / "__editable__.other-1"
    for folder in (site, package, tree / "scoring"):
        folder.mkdir(parents=True)
    (package / "__init__.py").write_text("SCORE = 7")
    (repo / "diary.txt").touch()
    (tree / "scoring" / "__init__.py").symlink_to(package / "__init__.py")
    (site / "hook.py").write_text(HOOK.replace("REPO", str(repo)) % package.name)
    (site / "other.pth").write_text({"a folder": str(repo), "a tree of links": str(tree)}.get(kind, "import hook"))
    if has_metadata:
        (site / "other-1.dist-info").mkdir()
        origin = f'{{"url": "file://{repo}", "dir_info": {{"editable": true}}}}'
        (site / "other-1.dist-info" / "direct_url.json").write_text(origin)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(sys, "path", [path for path in sys.path if "site-packages" not in path])
    addsitedir(str(site))
    sys.modules.pop("hook", None)
    monkeypatch.delitem(sys.modules, "other", raising=False)  # Another test may have imported a module of that name.
    store = Store()
    [folder] = pack_project(store, discover(), {}, ()).folders
    archive = store.archive(folder.uri)
    assert folder.imports == (".",) and archive.read("scoring/__init__.py") == b"SCORE = 7"
    assert "diary.txt" not in archive.namelist()


@pytest.mark.parametrize("command", [["python"], "python 'x", "a\0", "x" * 9_000], ids=range(4))
def test_a_bad_py_executable_is_refused(command: object) -> None:
    with pytest.raises((TypeError, ValueError), match="py_executable"):
        RuntimeEnv(py_executable=command)
