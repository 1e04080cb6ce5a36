"""Creates a virtual environment that is layered over this process's packages, or only over its ftray.

Role: shell, in the installer, which has the node's interpreter and import path. The environment's import path is the
standard library, its own packages, and then the node's. An isolated one has `node_ftray.py` in place of the last.

While a field is installed, each of the node's distributions has a *placeholder* in the environment: its metadata
without files. Installers then keep the node's version where it satisfies the requirements.

Rejected: `--system-site-packages` (it skips the virtual environment that the node runs in, and uv ignores it); copying
the node's packages (gigabytes); installing all dependencies again (a second numpy would not match the node's pandas).
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import site
import sys
import venv
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from ftray.raylet.runtime_envs.node_ftray import finder_source, ftray_distributions

_VERSION = re.compile(r"(\d+!)?\d+(\.\d+)*([._-]?(a|b|rc|post|dev)\d*)*(\+[a-z0-9]+([._-][a-z0-9]+)*)?", re.IGNORECASE)
_PLACEHOLDER = "ftray placeholder"
_MODULE = "_ftray_node_packages"
_STARTUP = '''"""Appends the node's packages to the import path, also if PYTHONPATH names them."""
import site, sys
paths, sites = {paths!a}, {sites!a}
sys.path[:] = [path for path in sys.path if path not in {of_node!a}]
for path in paths:
    if path in sites:
        site.addsitedir(path)
    elif path not in sys.path:
        sys.path.append(path)
'''


class Layer:
    """A new virtual environment in `folder`. Its methods raise OSError.

    The packages in `linked_sites` count as the node's, and come before its others.
    """

    def __init__(self, folder: str, linked_sites: Sequence[str] = (), is_isolated: bool = False) -> None:
        self._is_isolated = is_isolated
        self._linked_sites = linked_sites
        major, minor = sys.version_info[:2]
        self.folder = Path(folder)
        self.python = str(self.folder / "bin" / "python")
        self._site = self.folder / "lib" / f"python{major}.{minor}" / "site-packages"
        standard = os.path.dirname(os.__file__)
        self._of_node = [
            os.path.abspath(path)
            for path in (*linked_sites, *sys.path)
            if path and path != standard and not path.endswith((f"python{major}{minor}.zip", "lib-dynload"))
        ]
        self._paths = list(linked_sites) if is_isolated else self._of_node
        self._placeholders: dict[Path, metadata.Distribution] = {}
        self.node_distributions: dict[str, metadata.Distribution] = {}
        """The node's installed distributions, by normalized name."""

    def create(self) -> None:
        self.folder.parent.mkdir(mode=0o700, exist_ok=True)
        venv.EnvBuilder(symlinks=True).create(self.folder)
        sites = [*self._linked_sites, *site.getsitepackages(), site.getusersitepackages()]
        startup = _STARTUP.format(paths=self._paths, sites=sites, of_node=self._of_node)
        (self._site / f"{_MODULE}.py").write_text(startup + (finder_source() if self._is_isolated else ""))
        (self._site / f"zz{_MODULE}.pth").write_text(f"import {_MODULE}\n")  # after the packages' own .pth files
        if os.path.exists(config := os.path.join(sys.prefix, "pip.conf")):
            os.symlink(config, self.folder / "pip.conf")

    def add_placeholders(self) -> None:
        own = {path.name.partition("-")[0].lower().replace(".", "_") for path in self._site.glob("*.dist-info")}
        lent = ftray_distributions() if self._is_isolated else []
        for distribution in (*metadata.distributions(path=self._paths), *lent):
            try:
                self._add_placeholder(distribution, own)
            except ValueError, KeyError, TypeError, FileNotFoundError:
                pass  # damaged metadata: the package is installed again if it is required

    def _add_placeholder(self, distribution: metadata.Distribution, own: set[str]) -> None:
        fields = distribution.metadata
        name = (fields.get_all("Name") or [""])[0]
        version = (fields.get_all("Version") or [""])[0]
        normal = re.sub(r"[-_.]+", "_", name).lower()
        if not re.fullmatch("[a-z0-9_]+", normal) or not _VERSION.fullmatch(version):
            return
        if normal in own or self.node_distributions.setdefault(normal, distribution) is not distribution:
            return
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
        lines += [f"Provides-Extra: {extra}" for extra in fields.get_all("Provides-Extra") or ()]
        lines += [f"Requires-Dist: {each}" for each in fields.get_all("Requires-Dist") or distribution.requires or ()]
        folder = self._site / f"{normal}-{version.replace('-', '_')}.dist-info"
        folder.mkdir()
        self._placeholders[folder] = distribution
        files = {"METADATA": "\n".join(lines) + "\n", "INSTALLER": _PLACEHOLDER}
        files["RECORD"] = "".join(f"{folder.name}/{file},,\n" for file in (*files, "RECORD"))
        for file, text in files.items():
            (folder / file).write_text(text, encoding="utf-8")

    def has_own(self, package: str) -> bool:
        """Whether the package was installed into the environment."""
        return (self._site / package).exists()

    def finish(self) -> None:
        """Removes the placeholders, and makes the node's console scripts use the environment."""
        for folder, distribution in self._placeholders.items():
            marker = folder / "INSTALLER"
            if marker.exists() and marker.read_text(encoding="utf-8") == _PLACEHOLDER:
                shutil.rmtree(folder)
                self._add_scripts(distribution)

    def _add_scripts(self, distribution: metadata.Distribution) -> None:
        try:
            entries = [(each.name, each.value) for each in distribution.entry_points.select(group="console_scripts")]
        except ValueError, TypeError:
            return
        for name, value in entries:
            found = re.match(r"([\w.]+)\s*:\s*([\w.]+)", value)
            script = self.folder / "bin" / name
            if found is None or "/" in name or os.path.lexists(script):
                continue
            code = (
                f"import sys; del sys.argv[0]; from {found[1]} import {found[2].partition('.')[0]}; "
                f"sys.exit({found[2]}())"
            )
            command = shlex.join([self.python, "-P", "-c", code])
            script.write_bytes(os.fsencode(f'#!/bin/sh\nexec {command} "$0" "$@"\n'))
            script.chmod(0o755)

    def size_bytes(self) -> int:
        paths = (os.path.join(folder, name) for folder, _, names in os.walk(self.folder) for name in names)
        return sum(os.lstat(path).st_size for path in paths)
