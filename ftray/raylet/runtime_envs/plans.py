"""Decides what a runtime environment needs on this node, and what its workers are told.

Role: shell. `plan_for` looks at paths of the user's, so it runs in a thread.

Rule: a node that has a project's folder or packages under the driver's path uses them in place. Tasks on a shared disk
thus read and write the user's own files, and nothing is installed twice.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from collections.abc import Iterator, Mapping
from itertools import starmap
from typing import Any

import msgspec

from ftray.base.ids import content_hash
from ftray.base.requirements import absolute_paths, sent_files, sent_name
from ftray.raylet.runtime_envs.installations import installation_key
from ftray.raylet.runtime_envs.project_description import TURN_OFF, Folder, Project, project_of
from ftray.raylet.runtime_envs.shared_folders import has_folder, is_witnessed, libc_version, site_digest
from ftray.raylet.runtime_envs.stored_projects import Witness
from ftray.raylet.session.scratch import JOB_FILES
from ftray.raylet.workers.other_python import Command
from ftray.runtime_env import RuntimeEnv, expand

STAMPED_FILES_MAX = 20_000
_WRITTEN_BY_BUILDS = ("build", "__pycache__", "target")


class Plan(msgspec.Struct):
    env: RuntimeEnv
    project: Project = Project()
    copied: list[Folder] = []
    """The project's folders that this node does not have."""
    linked_sites: list[str] = []
    """The driver's folders of packages, if this node has them but does not run from them."""
    recipe: str = ""
    """The URI of `Project.recipe`, if this node follows it."""
    installation: str = ""
    """The key of the virtual environment, if it needs one."""
    installs_from_working_dir: bool = False

    @property
    def start(self) -> tuple[str, str]:
        """The URI of the package in whose copy tasks start, and the folder in it. Both are empty if there is none."""
        if "working_dir" in self.env:
            return self.env["working_dir"], "."
        return next(((each.uri, each.cwd) for each in self.copied if each.cwd is not None), ("", ""))

    @property
    def copies(self) -> list[str]:
        """The packages of which each job gets its own copy."""
        named = [*self.env.py_modules(), self.env.working_dir(), *(each.uri for each in self.copied)]
        return [uri for uri in dict.fromkeys(named) if uri.endswith(".zip")]

    @property
    def uris(self) -> list[str]:
        return list(dict.fromkeys(filter(None, [*self.env.uris, *self.copies, self.recipe, self.project.metadata])))

    @property
    def is_isolated(self) -> bool:
        """Whether the installation has none of the node's packages."""
        return self.project.is_isolated and bool(self.recipe or self.linked_sites)

    @property
    def command(self) -> list[str]:
        """The words of `py_executable`. Empty if it only names the interpreter that workers would have anyway."""
        text = self.env.get("py_executable", "")
        if text in ("", sys.executable) or (self.project.sites and text == self.project.python):
            return []
        import shlex  # Few nodes need it.

        return shlex.split(text)

    def for_workers(self, folders: Mapping[str, str]) -> dict[str, Any]:
        """What `worker/execution/environment.py` needs of the project. `folders` has this node's for each URI."""
        in_place = [each for each in self.project.folders if each not in self.copied]
        paths = [_join(folders[each.uri], inner) for each in self.copied for inner in each.imports]
        moved = {each.path: folders[each.uri] for each in self.copied}
        if not self.linked_sites:  # This machine may have something else under those paths.
            moved |= dict.fromkeys(self.project.sites, "")
        uri, inner = self.start
        return {
            "cwd": _join(folders[uri], inner) if uri else "",
            "project_paths": [*paths, *([folders[self.project.metadata]] if self.project.metadata else [])],
            "shared_paths": [_join(each.path, inner) for each in in_place for inner in each.imports],
            "moved": moved,
        }

    def launch_command(self, python: str, cwd: str) -> Command:
        """How to run `py_executable`. `python` is the interpreter that workers would have without it."""
        words = [python if word == sys.executable else word for word in self.command]
        variables = expand(self.env.env_vars(), os.environ)
        path = variables.get("PATH") or os.pathsep.join([os.path.dirname(python), os.environ.get("PATH", os.defpath)])
        # uv would choose the newest Python that it finds, and workers need the cluster's.
        of_uv = {"UV_PYTHON": os.environ.get("UV_PYTHON") or f"3.{sys.version_info.minor}"}
        of_uv |= {name: text for name, text in variables.items() if name.startswith("UV_")}
        return Command(words, cwd, path, of_uv)


def _has_folder(folder: Folder, listings: Mapping[str, bytes]) -> bool:
    if folder.listing:
        return has_folder(folder.path, listings[folder.listing])
    return folder.witness is not None and is_witnessed(folder.witness)


def _has_site(site: str, evidence: str | Witness) -> bool:
    return evidence == site_digest(site) if isinstance(evidence, str) else is_witnessed(evidence)


def plan_for(env: RuntimeEnv, listings: Mapping[str, bytes]) -> Plan:
    """`listings` has the content of each `Folder.listing`. Raises ValueError with a message for the user."""
    project = project_of(env)
    copied = [each for each in project.folders if not _has_folder(each, listings)]
    plan = Plan(env, project, copied)
    sites = list(project.sites)
    if sites and not plan.command:
        # The environment of a job's `uv run` goes with that job's files, whereas an installation serves later jobs.
        recipe = project.recipe or project.packages or ""
        lasts = not recipe or not any(f"/{JOB_FILES}/node_" in site for site in sites)
        if lasts and project.libc <= libc_version() and all(starmap(_has_site, project.sites.items())):
            plan.linked_sites = [] if set(sites) <= set(map(os.path.realpath, sys.path)) else sites
        elif project.problem:
            raise ValueError(f"the packages of the driver's project could not be sent: {project.problem}. {TURN_OFF}")
        else:
            plan.recipe = recipe
    parts: list[object] = [
        (each, plan.is_isolated) for each in (plan.recipe, plan.linked_sites and project.sites) if each
    ]
    if env.installer:
        key, plan.installs_from_working_dir = installation_key(env)
        field = env[env.installer]
        paths = [path for path in absolute_paths(env.installer, field) if sent_name(path) not in sent_files(field)]
        parts += [key, *(list(itertools.islice(_stamps(path), STAMPED_FILES_MAX)) for path in sorted(paths))]
    if parts:
        plan.installation = content_hash(ascii(parts).encode()).hex()
    return plan


def _join(folder: str, inner: str) -> str:
    return os.path.normpath(os.path.join(folder, inner))


def _stamps(path: str) -> Iterator[tuple[str, int, int]]:
    """What changes when a file of this node, or a file in that folder, is written again."""
    for each in _files_in(path) if os.path.isdir(path) else [path]:
        with contextlib.suppress(OSError):
            status = os.stat(each)
            yield each, status.st_size, status.st_ctime_ns


def _files_in(top: str) -> Iterator[str]:
    for folder, inner, names in os.walk(top):
        inner[:] = sorted(name for name in inner if "." not in name and name not in _WRITTEN_BY_BUILDS)
        yield from (os.path.join(folder, name) for name in sorted(names))
