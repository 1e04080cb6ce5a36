"""Lists the names of Ray's core that a library's source uses and ftray lacks.

Role: shell. It reads the source, and looks each name up under the alias. It sees imports, dotted names that begin with
`ray`, and the attributes of a few objects that are known by their variables' names. It cannot see a changed meaning.
`ftray run --check` looks up the names in a user's project with the same `look_up`.
"""

from __future__ import annotations

import ast
import os
import warnings
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType
from typing import NamedTuple

from ftray.compat.raylibs.versions import LIBRARIES

NOT_THE_LIBRARY = frozenset({"tests", "examples", "benchmarks", "llm", "conftest.py", "test_utils.py"})
OBJECTS = {
    "gcs_client": "ftray.compat.raylibs.gcs_client:GcsClient",
    "core_worker": "ftray.compat.raylibs.process:CoreWorker",
    "global_node": "ftray.compat.raylibs.process:Node",
    "global_worker": "ftray.compat.ray_only._private.worker:Worker",
    "get_runtime_context()": "ftray.api.context:RuntimeContext",
}
"""The name of a variable, attribute or call, without leading underscores -> the class of its value."""
CLASSES = {"includes/object_ref.pyi": "ObjectRef", "_private/object_ref_generator.py": "ObjectRefGenerator"}
"""Files of Ray's core -> the class that they declare. A library may use its private methods on any variable."""
OPTIONAL = (
    "ray._private.test_utils", "ray._raylet.GRPC_STATUS_CODE_RESOURCE_EXHAUSTED", "ray.autoscaler._private.commands",
    "ray.cross_language", "ray.util.dask", "ray.util.pdb._post_mortem", "ray.util.spark",
)  # fmt: skip
"""Names, with all below them, that the tested versions use only in Ray's own tests, with further packages, or for
what cannot happen on ftray."""


class Missing(NamedTuple):
    name: str
    """The dotted name up to its first part that does not exist."""
    error: Exception


def missing_names(ray_folder: str, library: str) -> list[str]:
    """Sorted. The library's own additions to the alias must have been made."""
    methods = {name: cls for file, cls in CLASSES.items() for name in _private_methods(os.path.join(ray_folder, file))}
    used: set[str] = set()
    defined: set[str] = set()
    attributes: set[str] = set()
    for tree in _modules(os.path.join(ray_folder, library)):
        for node in ast.walk(tree):
            used.update(_names_in(node))
            if isinstance(node, ast.Attribute):
                (attributes if isinstance(node.ctx, ast.Load) else defined).add(node.attr)
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                defined.add(node.name)
    used.update(f"ray.{methods[name]}.{name}" for name in (attributes - defined) & methods.keys())
    with warnings.catch_warnings(action="ignore"):
        found = [look_up(name) for name in sorted(used) if not _is_exempt(name)]
    return sorted({each.name for each in found if isinstance(each, Missing)})


def _is_exempt(name: str) -> bool:
    parts = name.split(".")
    return (parts[0] == "ray" and parts[1] in LIBRARIES) or f"{name}.".startswith(tuple(f"{x}." for x in OPTIONAL))


def _modules(folder: str) -> Iterator[ast.Module]:
    for parent, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if name not in NOT_THE_LIBRARY]
        for name in files:
            if name.endswith(".py") and name not in NOT_THE_LIBRARY:
                yield _parse(os.path.join(parent, name))


def _parse(path: str) -> ast.Module:
    """Parses a module. The result is empty for a file that this Python could not import either."""
    try:
        with open(path, "rb") as source, warnings.catch_warnings(action="ignore"):
            return ast.parse(source.read())
    except OSError, SyntaxError, ValueError:
        return ast.Module([], [])


def _private_methods(path: str) -> list[str]:
    functions = (node for node in ast.walk(_parse(path)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return [node.name for node in functions if node.name.startswith("_") and not node.name.startswith("__")]


def _names_in(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names if alias.name.startswith("ray."))
    elif isinstance(node, ast.ImportFrom) and not node.level and f"{node.module}.".startswith("ray."):
        yield from (f"{node.module}.{alias.name}" for alias in node.names if alias.name != "*")
    elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
        parts = [node.attr]
        base = node.value
        while isinstance(base, ast.Attribute):
            parts.insert(0, base.attr)
            base = base.value
        parts.insert(0, base.id if isinstance(base, ast.Name) else "")
        if parts[0] == "ray":
            yield ".".join(parts)
        if (variable := parts[-2].lstrip("_")) in OBJECTS:
            yield f"{variable}.{node.attr}"


def look_up(name: str) -> object:
    """Returns the value of a dotted name, or `Missing`. No property is evaluated: an object of `OBJECTS` is looked up
    in its class, and the result is None for what follows any other object."""
    found, *rest = name.split(".")
    value = _class_of(found) or import_module("ray")
    for part in rest:
        owner = _class_of(found.rpartition(".")[2]) if not isinstance(value, ModuleType) else None
        found = f"{found}.{part}"
        if owner is not None and part not in getattr(value, "__dict__", ()):
            value = owner
        if part.endswith("()") or not isinstance(value, ModuleType | type):
            value = None
            continue
        import_error = None
        if isinstance(value, ModuleType):
            try:
                value = import_module(found)
                continue
            except ImportError as error:
                import_error = error
        try:
            value = getattr(value, part)
        except (AttributeError, ImportError) as error:
            return Missing(found, import_error or error)
    return value


def _class_of(variable: str) -> object:
    where, _, cls = OBJECTS.get(variable.lstrip("_"), "").partition(":")
    return getattr(import_module(where), cls) if cls else None
