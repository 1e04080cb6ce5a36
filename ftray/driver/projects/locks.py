"""Reads `uv.lock`: where each package comes from, which platforms need it, and whether `pyproject.toml` has moved on.

Role: pure. The extras and groups in use are inferred from what is installed, so it does not matter which options,
variables or earlier commands have selected them.

Rejected: `uv export` (it needs that selection, and its requirements do not name each package's index).
"""

from __future__ import annotations

import posixpath
import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from ftray.base.requirements import normal_name

FORMAT = 1
ALTERNATIVES_MAX = 64
"""A package that is needed under more different conditions counts as needed everywhere."""
_FILE_LINE = re.compile(r"\n(?:    |sdist = )\{ url = .*")
_HASH = re.compile(r'hash = "(sha256:[0-9a-f]+)"')
_CONFLICT = re.compile(r"extra (==|!=) '([^']*)'")
_REQUIREMENT = re.compile(r"\s*([\w.-]*)\s*(?:\[[^\]]*\])?([^;@]*)")

Condition = frozenset[str]
"""Markers that must all be true."""


class Edge(msgspec.Struct):
    name: str
    version: str | None = None
    source: dict[str, str] | None = None
    extra: list[str] = []
    marker: str = ""


class Locked(msgspec.Struct, rename="kebab", eq=False):
    name: str
    source: dict[str, str]
    version: str = ""
    dependencies: list[Edge] = []
    optional_dependencies: dict[str, list[Edge]] = {}
    dev_dependencies: dict[str, list[Edge]] = {}
    metadata: dict[str, Any] = {}
    hashes: tuple[str, ...] = ()

    @property
    def folder(self) -> str:
        """The folder of a project that is used in place, relative to the lock file. Empty for other packages."""
        return self.source.get("editable") or self.source.get("virtual", "")


class Lock:
    """The content of a lock file. The constructor raises ValueError."""

    def __init__(self, text: str = f"version = {FORMAT}") -> None:
        content = tomllib.loads(_FILE_LINE.sub("", text))  # These lines would take most of the time.
        if content.get("version") != FORMAT:
            raise ValueError(f"its format is {content.get('version')!r}, and ftray reads format {FORMAT}")
        self.packages = msgspec.convert(content.get("package", []), list[Locked])
        self._by_name: dict[str, list[Locked]] = {}
        for package, block in zip(self.packages, text.split("\n[[package]]")[1:]):
            package.hashes = tuple(_HASH.findall(block))
            self._by_name.setdefault(package.name, []).append(package)

    def markers(self, installed: Mapping[str, str]) -> dict[Locked, str]:
        """The packages that some platform needs, each with its marker. `installed` has this machine's versions."""
        selected = dict(self._selected(installed))
        found: dict[tuple[Locked, str], list[Condition]] = {}
        ahead = [(edge, Condition()) for edges in selected.values() for edge in edges]
        for edge, condition in ahead:  # The list grows.
            if edge.marker:
                condition |= {_without_conflicts(edge.marker, selected)}
            for package in self._targets(edge):
                for extra in ("", *edge.extra):
                    known = found.setdefault((package, extra), [])
                    if any(each <= condition for each in known):
                        continue
                    new = condition if len(known) < ALTERNATIVES_MAX else Condition()
                    known[:] = [*(each for each in known if not new <= each), new]
                    edges = package.optional_dependencies.get(extra, []) if extra else package.dependencies
                    ahead += [(each, new) for each in edges]
        return {package: _marker(conditions) for (package, extra), conditions in found.items() if not extra}

    def _targets(self, edge: Edge) -> list[Locked]:
        named = self._by_name.get(edge.name, [])
        return [each for each in named if edge.version in (None, each.version) and edge.source in (None, each.source)]

    def _selected(self, installed: Mapping[str, str]) -> Iterator[tuple[str, list[Edge]]]:
        """The projects, extras and groups that are installed, under the names that uv's markers give them."""

        def is_met(edge: Edge) -> bool:
            is_virtual = any("virtual" in each.source for each in self._targets(edge))
            return is_virtual or (edge.name in installed and edge.version in (None, installed[edge.name]))

        def are_met(edges: list[Edge]) -> bool:
            return all(is_met(edge) for edge in edges if not edge.marker)

        for package in self.packages:
            is_used = are_met(package.dependencies) if "virtual" in package.source else package.name in installed
            if not package.folder or not is_used:
                continue
            name = f"{len(package.name)}-{package.name}"
            yield f"project-{name}", package.dependencies
            for kind, lists in (("extra", package.optional_dependencies), ("group", package.dev_dependencies)):
                for label, edges in lists.items():
                    if are_met(edges) and any(map(is_met, edges)):
                        yield f"{kind}-{name}-{label}", edges


def _without_conflicts(marker: str, selected: Mapping[str, object]) -> str:
    """Replaces the terms by which uv tells conflicting extras apart with terms that are always true or false."""

    def constant(term: re.Match[str]) -> str:
        is_true = (term[2] in selected) == (term[1] == "==")
        return "python_version >= '3'" if is_true else "python_version < '3'"

    return _CONFLICT.sub(constant, marker)


def _marker(conditions: list[Condition]) -> str:
    return " or ".join(sorted(" and ".join(f"({term})" for term in sorted(each)) for each in conditions))


def changed_requirements(package: Locked, pyproject: Mapping[str, Any]) -> list[str]:
    """The names that a project's `pyproject.toml` requires otherwise than the lock file has recorded.

    Another spelling of the same requirement counts too, so the caller lets uv confirm a difference.
    """
    project = pyproject.get("project")
    if project is None or {"dependencies", "optional-dependencies"} & set(project.get("dynamic", ())):
        return []
    settings = pyproject.get("tool", {}).get("uv", {})
    recorded = list(package.metadata.get("requires-dist", ()))
    recorded += [each for group in package.metadata.get("requires-dev", {}).values() for each in group]
    lists = [project.get("dependencies", ()), settings.get("dev-dependencies", ())]
    lists += [*project.get("optional-dependencies", {}).values(), *pyproject.get("dependency-groups", {}).values()]
    matches = [_REQUIREMENT.match(line) for lines in lists for line in lines if isinstance(line, str)]
    now = {(normal_name(match[1]), _clauses(match[2])) for match in matches if match}
    before = {(each["name"], _clauses(each.get("specifier", ""))) for each in recorded}
    changed = {name for name, _ in now ^ before}
    files = {posixpath.basename(each.get("path", "")) for each in recorded}
    for name, source in settings.get("sources", {}).items():
        path = source.get("path", "") if isinstance(source, dict) else ""
        if path.endswith((".whl", ".tar.gz")) and posixpath.basename(path) not in files:
            changed.add(normal_name(name))
    return sorted(changed)


def _clauses(specifier: str) -> frozenset[str]:
    return frozenset(re.sub(r"[\s()]", "", specifier).split(","))
