"""Record the public interface of a release, which tests/unit/project/test_released_api.py holds this tree to.

The record has the names in the public modules, the members and signatures of what they name, which exception classes
catch which, the commands with their parameters, and the settings. It is read from the release's own code.

Usage: python .ci/released_api.py COMMIT...    writes tests/support/released/COMMIT.json
"""

from __future__ import annotations

import builtins
import inspect
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from enum import EnumType
from importlib import import_module
from pathlib import Path
from typing import Any

import click

ROOT = Path(__file__).resolve().parents[1]
RECORDS = ROOT / "tests" / "support" / "released"

MODULES = """
    ftray ftray.actor ftray.autoscaler.sdk ftray.cloudpickle ftray.cluster_utils ftray.compat ftray.dag ftray.exceptions
    ftray.experimental ftray.experimental.internal_kv ftray.job_config ftray.job_submission ftray.remote_function
    ftray.runtime_context ftray.runtime_env ftray.sim ftray.types ftray.util ftray.util.accelerators
    ftray.util.actor_pool ftray.util.dask ftray.util.executor ftray.util.joblib ftray.util.metrics
    ftray.util.multiprocessing ftray.util.placement_group ftray.util.queue ftray.util.scheduling_strategies
    ftray.util.state ftray.util.state.exception
    chaos.checkers.exactly_once chaos.checkers.history chaos.checkers.linearizability chaos.checkers.models
    chaos.checkers.monotonic
"""
"""The modules that programs import. A release may lack some."""


def is_ours(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] in ("ftray", "chaos")


def public_names(module: Any) -> list[str]:
    """`__all__`, or else the functions and classes that the module defines, or else all of ours that it offers."""
    if hasattr(module, "__all__"):
        return list(module.__all__)
    # Ray's key-value functions have an underscore.
    public = {name: value for name, value in vars(module).items() if name[0] != "_" or name.startswith("_internal_kv")}
    defined = [name for name, value in public.items() if getattr(value, "__module__", None) == module.__name__]
    return defined or [name for name, value in public.items() if is_ours(value) or isinstance(value, str)]


def parameters(value: Any) -> list[str] | None:
    """As in a `def`, with `=` for a default. None if the value is not a function or class of ours."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or not is_ours(value):
        return None
    if isinstance(value, EnumType):  # Its constructor is Python's, and differs between versions.
        return None
    try:
        signature = inspect.signature(value)
    except ValueError:  # The constructor is written in C.
        return None
    bare = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else ...)
        for each in signature.parameters.values()
    ]
    return str(inspect.Signature(bare))[1:-1].replace("Ellipsis", "").replace(",", "").split()


def members(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """The value, and the public attributes that our classes give it."""
    yield path, value
    if inspect.isclass(value):
        for name in {name for base in filter(is_ours, value.__mro__) for name in vars(base) if name[0] != "_"}:
            yield f"{path}.{name}", getattr(value, name, None)


def commands(path: str, command: click.Command) -> Iterator[tuple[str, list[str]]]:
    """Each command with what may follow it: `--flag`, `--option=`, `--option=choice`, and `<N>` for argument N."""
    words: list[str] = []
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for each in command.params:
        if isinstance(each, click.Option):
            names = [name + ("" if each.is_flag or each.count else "=") for name in each.opts + each.secondary_opts]
        else:
            names = [f"<{arguments.index(each) + 1}>"]
        words += names + [f"{names[0]}{choice}" for choice in getattr(each.type, "choices", ())]
    yield path, words
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(f"{path} {name}", command.get_command(context, name))


def describe(modules: list[str]) -> dict[str, dict[str, Any]]:
    """The interface of the ftray that this process imports."""
    values = {
        f"{module}:{path}": value
        for module in modules
        for name in public_names(import_module(module))
        for path, value in members(name, getattr(import_module(module), name))
    }
    errors = {
        name: value
        for name, value in {**vars(builtins), **values}.items()
        if inspect.isclass(value) and issubclass(value, BaseException)
    }
    return {
        "names": {path: parameters(value) for path, value in values.items()},
        "caught_by": {
            name: sorted(other for other, base in errors.items() if other != name and issubclass(value, base))
            for name, value in errors.items()
            if ":" in name
        },
        "commands": dict(commands("ftray", import_module("ftray.cli").main)),
        "settings": dict.fromkeys(import_module("ftray.base.config").Config.__struct_fields__),
    }


def print_record() -> None:
    """Describes the release in the working directory, one entry in each line."""
    paths = {module: module.replace(".", "/") for module in MODULES.split()}
    found = [
        module
        for module, path in paths.items()
        if any(os.path.exists(each) for each in (f"{path}.py", f"{path}/__init__.py", f"ftray/{path}.py"))
    ]
    sections = [
        f'"{title}": {{\n' + ",\n".join(f'"{key}": {json.dumps(entries[key])}' for key in sorted(entries)) + "\n}"
        for title, entries in describe(found).items()
    ]
    print("{\n" + ",\n".join(sections) + "\n}")


def record(commit: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit, "ftray", "chaos"])
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        code = f"import runpy; runpy.run_path({str(Path(__file__).resolve())!r})['print_record']()"
        text = subprocess.check_output([sys.executable, "-c", code], cwd=folder)
    (RECORDS / f"{commit}.json").write_bytes(text)


if __name__ == "__main__":
    for each in sys.argv[1:] or sys.exit(__doc__):
        record(each)
