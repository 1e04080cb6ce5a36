"""Finds the environment that uv has made for this program, and the folders of sources from which it imports.

Role: shell, in drivers, on any operating system. It looks at the running interpreter, not at the command that has
started it, so scripts, modules, entry points and a notebook's kernel are all alike.

Rule: only a uv project's own folder is sent whole. Of any other folder, only what can be imported is sent.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from typing import NamedTuple

from ftray.base.requirements import normal_name
from ftray.driver.projects.installed import OF_THE_NODE, Distribution, distributions, names_in, read_text, site_folders

UV_RUN_VARIABLE = "UV_RUN_RECURSION_DEPTH"
"""`uv run` sets this variable for the command that it starts."""
LOCK_FILE = "uv.lock"
_SCRIPT_BLOCK = re.compile(r"^# /// script\n((?:#.*\n)*?)# ///$", re.MULTILINE)


class Source(NamedTuple):
    """A folder with code that workers need."""

    path: str
    imports: list[str]
    """The folders in it, or itself, from which modules are imported."""
    entries: list[str] | None
    """The files and folders at its top that are needed. None means all."""


class Found(NamedTuple):
    root: str
    """The folder of the lock file. Empty without a uv project."""
    sites: list[str]
    """The folders of uv's packages. Empty unless uv manages this program's environment."""
    sources: list[Source]
    editables: list[Distribution]


def discover() -> Found | None:
    """None if the program neither runs under uv nor has an editable installation."""
    installed = distributions(site_folders()).values()
    editables = [each for each in installed if each.is_editable and each.name not in OF_THE_NODE]
    sources = [*map(_source_of, editables), *_legacy_editables()]
    sites = _uv_sites()
    root = _project_root(sites, sources) if sites else ""
    if sites and (script := main_script()) and not is_inside(script, sys.prefix):
        folder = os.path.dirname(script)
        if folder in import_folders():
            sources.insert(0, Source(folder, [folder], _importable_in(folder)))
    if root:
        sources.insert(0, Source(root, [each for each in import_folders() if is_inside(each, root)], None))
    sources = [each for each in sources if each.entries != []]
    return Found(root, sites, sources, editables) if sites or sources else None


def import_folders() -> list[str]:
    """The import path, without the folders of interpreters and their installed packages."""
    installed = [sys.base_prefix + os.sep + "lib", *(venv_of(site) or site for site in site_folders())]
    cwd = current_folder()
    paths = [os.path.join(cwd, path) for path in sys.path if isinstance(path, str)]
    paths = [os.path.realpath(path) for path in paths if os.path.exists(path)]
    return [path for path in paths if not any(is_inside(path, each) for each in installed)]


def current_folder() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def is_inside(path: str, folder: str) -> bool:
    """Whether a path without links is that folder, or lies below it."""
    return os.path.join(path, "").startswith(os.path.join(os.path.realpath(folder), ""))


def main_script() -> str:
    path = getattr(sys.modules.get("__main__"), "__file__", None)
    return os.path.realpath(path) if isinstance(path, str) and os.path.isfile(path) else ""


def script_metadata() -> str | None:
    """The TOML text in which the main script declares its own dependencies."""
    block = _SCRIPT_BLOCK.search(read_text(main_script()))
    return re.sub(r"^# ?", "", block[1], flags=re.MULTILINE) if block else None


def venv_of(site: str) -> str:
    """The virtual environment that has this folder of packages, or an empty string."""
    above = list(_upwards(site))[2:4]
    return next((each for each in above if os.path.isfile(os.path.join(each, "pyvenv.cfg"))), "")


def _upwards(path: str) -> Iterator[str]:
    yield path
    while path != (path := os.path.dirname(path)):
        yield path


# --- uv ---------------------------------------------------------------------------------------------------------------


def _uv_sites() -> list[str]:
    # An editor starts a notebook's kernel in the project's environment, without `uv run`.
    is_kernel = "ipykernel" in sys.modules and _is_project(os.path.dirname(sys.prefix))
    if UV_RUN_VARIABLE not in os.environ and not is_kernel:
        return []
    sites = [site for site in site_folders() if venv_of(site)]
    own = [site for site in sites if os.path.samefile(venv_of(site), sys.prefix)]
    # For `--with`, uv makes an empty environment whose file names the added packages and the project's.
    overlay = "".join(read_text(os.path.join(site, "_uv_ephemeral_overlay.pth")) for site in own).replace("\\\\", "\\")
    return list(dict.fromkeys(os.path.realpath(site) for site in sites if site in own or site in overlay))


def _project_root(sites: list[str], editables: list[Source]) -> str:
    for site in sites:
        if _is_project(beside := os.path.dirname(venv_of(site))):
            return beside
    if script_metadata() is not None:
        return ""
    # The environment is elsewhere, as with `--isolated`, `--active` or UV_PROJECT_ENVIRONMENT.
    starts = [os.environ.get("UV_PROJECT"), main_script(), current_folder(), *(each.path for each in editables)]
    folders = (folder for start in starts if start for folder in _upwards(os.path.realpath(start)))
    return next(filter(_is_project, folders), "")


def _is_project(folder: str) -> bool:
    return all(os.path.isfile(os.path.join(folder, name)) for name in (LOCK_FILE, "pyproject.toml"))


# --- editable installations -------------------------------------------------------------------------------------------


def _source_of(editable: Distribution) -> Source:
    """Build backends either put folders on the import path, or install a finder for the project's modules."""
    root = os.path.realpath(editable.local_path)
    site = os.path.dirname(editable.info)
    texts = [read_text(os.path.join(site, name)) for name in editable.files() if name.endswith(".pth")]
    folders = [os.path.join(site, line) for text in texts for line in text.splitlines() if line.strip()]
    names = editable.read("top_level.txt").split() or [editable.name.replace("-", "_"), editable.name.split("-")[0]]
    folders = [*filter(os.path.isdir, folders)] or [each for name in names for each in _folders_with(name)]
    return _source(root, folders, names)


def _folders_with(module: str) -> list[str]:
    try:
        spec = find_spec(module)
    except Exception:  # Any installed finder may fail.
        return []
    places = [] if spec is None else spec.submodule_search_locations or [spec.origin or ""]
    return [os.path.dirname(place) for place in places if os.path.isabs(place)]


def _legacy_editables() -> Iterator[Source]:
    """The folders that `setup.py develop` has linked, which older versions of pip run."""
    for site in site_folders():
        for entry in names_in(site):
            if entry.endswith(".egg-link") and normal_name(entry.removesuffix(".egg-link")) not in OF_THE_NODE:
                folder = read_text(os.path.join(site, entry)).partition("\n")[0]
                if os.path.isabs(folder):
                    names = [name for name in names_in(folder) if name.endswith(".egg-info")]
                    yield _source(os.path.realpath(folder), [folder], names)


def _source(root: str, folders: list[str], names: list[str]) -> Source:
    imports = [each for each in dict.fromkeys(map(os.path.realpath, folders)) if is_inside(each, root)]
    entries = [os.path.relpath(each, root).split(os.sep)[0] for each in imports if each != root]
    if root in imports:
        entries += [*_importable_in(root), *(name for name in names if name in names_in(root))]
    return Source(root, imports, entries)


def _importable_in(folder: str) -> list[str]:
    def is_package(name: str) -> bool:
        path = os.path.join(folder, name)
        is_imported = name in sys.modules and path in getattr(sys.modules[name], "__path__", ())
        return is_imported or os.path.isfile(os.path.join(path, "__init__.py"))

    return [name for name in names_in(folder) if name.endswith((".py", ".so")) or is_package(name)]
