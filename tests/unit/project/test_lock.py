"""The locked versions fit pyproject.toml on each supported Python, and say nothing of the machine that wrote them."""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

pytestmark = pytest.mark.heavy

ROOT = Path(__file__).resolve().parents[3]
LOCK = ROOT / ".ci" / "lock"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
PYTHONS = [line.rpartition(" ")[2] for line in PROJECT["classifiers"] if re.search(r":: 3\.\d+$", line)]


def locked(name: str, python: str) -> dict[str, Version]:
    """Package -> version that the file `name` installs on Linux with that Python."""
    there = {
        "python_version": python, "python_full_version": f"{python}.0", "sys_platform": "linux", "os_name": "posix",
        "platform_system": "Linux", "implementation_name": "cpython", "platform_python_implementation": "CPython",
        "extra": "",
    }  # fmt: skip
    found: dict[str, Version] = {}
    for line in (LOCK / name).read_text().splitlines():
        if re.match(r"[a-z]", line):
            pinned = Requirement(line.removesuffix("\\"))
            if pinned.marker is None or pinned.marker.evaluate(there):
                [version] = pinned.specifier
                assert version.operator == "==" and canonicalize_name(pinned.name) not in found
                found[canonicalize_name(pinned.name)] = Version(version.version)
    return found


def wanted(extra: str | None) -> list[Requirement]:
    """What pyproject.toml asks for, with an extra and those of ours that it names."""
    requirements = []
    for text in PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]:
        requirement = Requirement(text)
        if requirement.name == PROJECT["name"]:
            requirements += [each for name in sorted(requirement.extras) for each in wanted(name)]
        else:
            requirements.append(requirement)
    return requirements


def test_each_supported_python_has_what_the_project_asks_for() -> None:
    assert PROJECT["requires-python"] == f">={PYTHONS[0]}"
    assert (ROOT / ".python-version").read_text().strip() in PYTHONS
    for python in PYTHONS:
        runtime = locked("runtime.txt", python)
        dev = locked("dev.txt", python)
        image = locked("kubernetes.txt", python), wanted(None) + wanted("kubernetes") + wanted("profile")
        libraries = locked("libraries.txt", python), wanted(None)
        for found, requirements in ((runtime, wanted(None)), (dev, wanted(None) + wanted("dev")), image, libraries):
            for requirement in requirements:
                if requirement.marker and not requirement.marker.evaluate({"python_version": python}):
                    continue
                version = found.get(canonicalize_name(requirement.name))
                assert version is not None and version in requirement.specifier, (
                    f"{requirement} on Python {python}, but {version} is locked: run 'make lock LOCK_ARGS='"
                )
        assert runtime.items() <= dev.items()
        assert not runtime.keys() & {"pytest", "hypothesis", "numpy", "mypy"}


def test_pysyncobj_is_capped_at_the_locked_version() -> None:
    (requirement,) = (each for each in wanted(None) if each.name == "pysyncobj")
    assert f"<={locked('runtime.txt', PYTHONS[0])['pysyncobj']}" in map(str, requirement.specifier)


def test_the_libraries_are_locked_in_the_versions_that_are_asked_for_and_without_cuda() -> None:
    lines = (ROOT / ".ci" / "libraries" / "requirements.in").read_text().splitlines()
    asked = [Requirement(text) for line in lines if (text := line.partition("#")[0].strip())]
    for python in PYTHONS:
        found = locked("libraries.txt", python)
        for requirement in asked:
            assert found[canonicalize_name(requirement.name)] in requirement.specifier
        assert not [name for name in found if name.startswith(("nvidia", "cuda"))]


@pytest.mark.parametrize("name", sorted(path.name for path in LOCK.iterdir()))
def test_the_lock_names_no_host_and_no_path_of_a_machine(name: str) -> None:
    text = (LOCK / name).read_text()
    assert not re.search(r"://|(^|\s)/|--(extra-)?index|--find-links|--trusted", text)
    if name != "build.txt":
        packages = re.split(r"(?m)^(?=[a-z])", text)[1:]
        assert len(packages) > 10 and all("--hash=sha256:" in each for each in packages)


@pytest.mark.parametrize("path", sorted(LOCK.parent.glob("*/package-lock.json")), ids=lambda path: path.parent.name)
def test_the_locks_of_npm_name_no_registry(path: Path) -> None:
    assert '"resolved"' not in path.read_text()


OF_WHO_USES_THEM = {
    "dask", "distributed", "greenlet", "fsspec", "joblib", "kubernetes", "mypy", "numpy", "pandas", "pytest", "_pytest",
    "gevent", "grpc", "polars", "pyarrow", "torch",
}  # fmt: skip
"""Imported only by what is for their users, or says that they are missing."""


def imported(tree: ast.AST) -> set[str]:
    """Top-level names that a module imports when it runs."""
    names: set[str] = set()
    ahead = [tree]
    while ahead:
        node = ahead.pop()
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            ahead += node.orelse
            continue
        if isinstance(node, ast.Import):
            names.update(alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.add(node.module.partition(".")[0])
        ahead += ast.iter_child_nodes(node)
    return names


def test_what_ftray_imports_is_installed_with_it() -> None:
    asked = {canonicalize_name(requirement.name).replace("-", "_") for requirement in wanted(None)}
    asked = {name.replace("pyyaml", "yaml") for name in asked}
    for path in (ROOT / "ftray").rglob("*.py"):
        foreign = imported(ast.parse(path.read_text("utf-8"))) - sys.stdlib_module_names - {"ftray"}
        assert foreign <= asked | OF_WHO_USES_THEM, f"{path} imports {foreign - asked}, which pyproject.toml lacks"
