"""Prints the public API of a package as JSON, name -> parameters: `api_surface.py ray`.

With a file of that output as the second argument, it prints the same names as the package has them.
"""

from __future__ import annotations

import importlib
import inspect
import json
import sys
from pathlib import Path
from typing import Any

MODULES = (
    "", "util", "exceptions", "actor", "remote_function", "runtime_env", "runtime_context", "job_config", "types",
    "dag", "experimental", "experimental.internal_kv", "util.placement_group", "util.scheduling_strategies",
    "util.queue", "util.metrics", "util.accelerators",
)  # fmt: skip
NAMED = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


def parameters(thing: Any) -> list[str]:
    """The names of its parameters, and "**" if it takes any keyword."""
    if inspect.ismodule(thing) and callable(thing):  # ftray.util.placement_group is both
        thing = thing.placement_group
    if not (inspect.isfunction(thing) or inspect.isclass(thing)):
        return []
    try:
        found = inspect.signature(thing).parameters.values()
    except ValueError:
        return []
    named = [each.name for each in found if each.kind in NAMED and each.name != "self"]
    return named + ["**"] * any(each.kind is inspect.Parameter.VAR_KEYWORD for each in found)


def surface(package: str) -> dict[str, list[str]]:
    found = {}
    for path in MODULES:
        module = importlib.import_module(f"{package}.{path}".rstrip("."))
        own = (name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__)
        for name in getattr(module, "__all__", None) or own:
            if name.startswith("_") and not name.startswith("_internal_kv"):
                continue
            value = vars(module).get(name)  # Attribute access would import whole libraries.
            found[f"{path}:{name}"] = parameters(value)
            if inspect.isclass(value) and not issubclass(value, BaseException):
                for member in dir(value):
                    if not member.startswith("_") and not hasattr(dict, member):
                        found[f"{path}:{name}.{member}"] = parameters(getattr(value, member, None))
    options = importlib.import_module(f"{package}._common.ray_option_utils")
    return found | {"options:task": list(options.task_options), "options:actor": list(options.actor_options)}


def counterpart(package: str, names: list[str]) -> dict[str, list[str]]:
    options = importlib.import_module(f"{package}.api.calls.options")
    found = {"options:task": list(options.TASK_OPTIONS), "options:actor": list(options.ACTOR_OPTIONS)}
    for name in set(names) - set(found):
        path, _, attributes = name.partition(":")
        value: Any = importlib.import_module(f"{package}.{path}".rstrip("."))
        try:
            for attribute in attributes.split("."):
                value = getattr(value, attribute)
        except AttributeError:
            continue
        found[name] = parameters(value)
    return found


if __name__ == "__main__":
    known = json.loads(Path(sys.argv[2]).read_text(encoding="utf-8")) if sys.argv[2:] else None
    print(json.dumps(surface(sys.argv[1]) if known is None else counterpart(sys.argv[1], list(known))))
