"""Finds what pickled code imports and which environment variables it may set, without running any of it.

Role: shell. It reads the bytecode in the pickles, and follows names and imports through the user's own modules.
Installed code and what arrives in later calls are not read.

Rejected: inspecting the loaded function (loading it imports the user's modules, so the work could no longer move).
"""

from __future__ import annotations

import contextlib
import dis
import io
import os
import re
import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from inspect import CO_OPTIMIZED
from types import CodeType
from typing import Any, NamedTuple

from ftray.base.inert_pickles import Inert, InertUnpickler
from ftray.base.origins import is_users_file
from ftray.base.preload.libraries import PRELOADED, package_of

ANY = ""
"""Stands for a variable whose name is computed."""
CODES_MAX = 5_000
WORDS_MAX = 500
_PICKLED_NAME = re.compile(rb"\x8c.(\w+)[.\x94]", re.DOTALL)
_LOADERS = frozenset(("import_module", "__import__", "exec", "exec_module", "run_module", "run_path"))
_SETTERS = frozenset(("environ", "putenv", "unsetenv", "load_dotenv"))
_READERS = frozenset(("get", "items", "keys", "values", "copy"))
_READING_STEPS = ("CONTAINS_OP", "DICT_UPDATE", "DICT_MERGE", "GET_ITER")
_SETUP_STEPS = ("EXTENDED_ARG", "PUSH_NULL", "LOAD_FAST_AND_CLEAR", "SWAP")
_IMPORT_SHIFT = 2 if sys.version_info >= (3, 15) else 0
"""The low bits of the argument say whether the import is lazy."""
_NOT_USERS = frozenset((*sys.stdlib_module_names, *PRELOADED, "__main__", "cloudpickle", "ftray"))


class Step(NamedTuple):
    """What a part of the code may do."""

    packages: set[str]
    """The top-level packages that the step imports."""
    variables: set[str]
    """The variables that the step sets."""


class Scan:
    """A scan of a pickled function or class and its pickled arguments. It may find things that never happen."""

    def __init__(self, *pickles: bytes) -> None:
        self.loading = Step(set(), set())
        """Unpickling, which imports modules."""
        self.starting = Step(set(), set())
        """The function or constructor."""
        self.later = Step(set(), set())
        """The other methods."""
        self.loads_by_name = False
        """The code imports modules by computed names, or executes text."""
        self._pickles = pickles
        self._strings: set[str] = set()
        self._pending: list[CodeType] = []
        self._methods: list[CodeType] = []
        self._unused: dict[str, list[CodeType]] = {}
        self._used: set[str] = set()
        self._seen: set[object] = set()
        readers = [_Reader(data) for data in pickles]
        for reader in readers:
            for module in reader.modules:
                self._import(module, "", self.loading)
        self._follow(self.loading)
        for reader in readers:
            for name in reader.names:
                self._use(name)
            for code in reader.codes:
                self._define(code, is_pickled=True)
            if reader.hides_code():
                self.starting.variables.add(ANY)
        self._follow(self.starting)
        self._pending = self._methods
        self._follow(self.later)

    def sets_variables(self) -> bool:
        return bool(self.loading.variables or self.starting.variables or self.later.variables)

    def changes_directory(self) -> bool:
        return "chdir" in self._used

    def mentions_users_module(self) -> bool:
        """Whether a word that the code may load by name is a module of the user's."""
        words = [word for word in self.mentioned() - _NOT_USERS if word.isidentifier()]
        specs = map(PathFinder.find_spec, words)
        return len(words) > WORDS_MAX or any(spec is not None and is_users_file(spec.origin or "") for spec in specs)

    def mentioned(self) -> set[str]:
        """The words in the code and its arguments that may be the packages that it loads by name."""
        found = {name.decode() for data in self._pickles for name in _PICKLED_NAME.findall(data)}
        return self._strings | (found - self.loading.packages - self.starting.packages - self.later.packages)

    def _follow(self, step: Step) -> None:
        while self._pending:
            code = self._pending.pop()
            if not is_users_file(code.co_filename) or not self._is_new((code.co_filename, code)):
                continue
            if len(self._seen) > CODES_MAX:
                step.variables.add(ANY)
                return
            for constant in code.co_consts:
                if type(constant) is CodeType:
                    self._define(constant, is_pickled=False)
                else:
                    values = constant if type(constant) is tuple else (constant,)
                    self._strings.update(package_of(value) for value in values if type(value) is str)
            names = _loaded_names(code)
            for name in names:
                self._use(name)
            self.loads_by_name |= not _LOADERS.isdisjoint(names)
            if "os.environ" in code.co_consts:  # as for `mock.patch.dict`
                step.variables.add(ANY)
            if not _SETTERS.isdisjoint(names):
                step.variables.update(_writes(code))
            # A module's body may only put a function into a table, so that function's imports may come at any time.
            is_deferred = step is self.loading and bool(code.co_flags & CO_OPTIMIZED)
            for module, folder in _imports(code):
                self._import(module, folder, self.later if is_deferred else step)

    def _define(self, code: CodeType, is_pickled: bool) -> None:
        """A method, or a function or class of a module, is followed once other code uses its name."""
        scope = code.co_qualname.rpartition(".")[0]
        is_method = bool(scope) and not scope.endswith(">") and code.co_name != "__init__"
        is_in_module = not scope and not is_pickled and code.co_name.isidentifier()
        if is_method:
            self._methods.append(code)
        if (is_method or is_in_module) and code.co_name not in self._used:
            self._unused.setdefault(code.co_name, []).append(code)
        else:
            self._pending.append(code)

    def _use(self, name: str) -> None:
        self._used.add(name)
        self._pending += self._unused.pop(name, ())

    def _import(self, module: str, folder: str, step: Step) -> None:
        if not folder:
            step.packages.add(package_of(module))
        if self._is_new((module, folder)):
            self._pending += self._module_code(module, folder)

    def _module_code(self, name: str, folder: str) -> Iterator[CodeType]:
        """The code of a module of the user's and of its parents, as far as it is new to this scan."""
        path = [folder] if folder else None
        if not name or (not folder and package_of(name) in _NOT_USERS):
            return
        with contextlib.suppress(ImportError, SyntaxError, OSError, ValueError, AttributeError):
            for part in name.split("."):
                spec: Any = PathFinder.find_spec(part, path)
                if spec is None or (spec.origin is not None and not is_users_file(spec.origin)):
                    return
                if spec.origin is not None and self._is_new(spec.origin) and (code := spec.loader.get_code(part)):
                    yield code
                path = list(spec.submodule_search_locations or ())

    def _is_new(self, key: object) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new


class _Reader(InertUnpickler):
    """Collects the code objects, modules and names in a pickle, and imports nothing."""

    def __init__(self, data: bytes) -> None:
        start = max(0, data.find(b"\x80\x05"))  # A header comes first if there are buffers.
        super().__init__(io.BytesIO(data[start:]), buffers=iter(bytes, None))
        self._data = data
        self.codes: list[CodeType] = []
        self.modules: list[str] = []
        self.names: list[str] = []
        with contextlib.suppress(Exception):  # The real load reports a damaged pickle.
            self.load()

    def find_class(self, module: str, name: str) -> Any:
        if name == "_builtin_type":
            return lambda kind: self._make_code if kind == "CodeType" else Inert
        if name == "subimport":
            return self.modules.append
        self.modules.append(module)
        self.names += name.split(".")
        return super().find_class(module, name)

    def _make_code(self, *fields: Any) -> CodeType:
        self.codes.append(CodeType(*fields))
        return self.codes[-1]

    def hides_code(self) -> bool:
        """Whether code that uses the variables was out of reach, as in a pickle within this one."""
        return b"\x8c\x07environ" in self._data and not any("environ" in code.co_names for code in self.codes)


def _loaded_names(code: CodeType) -> tuple[str, ...]:
    """The names that the code uses. In the body of a module or class, most names are only defined."""
    if code.co_flags & CO_OPTIMIZED:
        return code.co_names
    shifts = {"LOAD_NAME": 0, "LOAD_ATTR": 1}
    return tuple(code.co_names[number >> shifts[name]] for name, number in _operations(code) if name in shifts)


def _operations(code: CodeType) -> list[tuple[str, int]]:
    """The name and argument of each instruction. `dis` would take a new worker milliseconds for each function."""
    found = []
    number = 0
    for operation, argument in zip(code.co_code[::2], code.co_code[1::2]):
        if operation:  # Zero is space for a cache.
            number = number << 8 | argument
            if operation != dis.EXTENDED_ARG:
                found.append((dis.opname[operation], number))
                number = 0
    return found


def _writes(code: CodeType) -> Iterator[str]:
    steps = [step for step in dis.get_instructions(code) if step.opname not in _SETUP_STEPS]
    for at, step in enumerate(steps):
        if not step.opname.startswith("LOAD_") or not isinstance(step.argval, str) or step.argval not in _SETTERS:
            continue
        first, second = (*steps[at + 1 : at + 3], step, step)[:2]
        if step.argval != "environ":
            yield ANY
        elif first.opname == "LOAD_CONST" and second.opname in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            yield str(first.argval)
        elif first.argval in ("setdefault", "pop") and second.opname == "LOAD_CONST":
            yield str(second.argval)
        elif not _is_read(first, second) and not _is_copied(steps, at):
            yield ANY


def _is_read(first: dis.Instruction, second: dis.Instruction) -> bool:
    if first.opname == "LOAD_ATTR":
        return first.argval in _READERS
    if first.opname in ("BUILD_LIST", "BUILD_SET", "BUILD_MAP"):  # Python 3.15 builds a comprehension's result first.
        return second.opname == "GET_ITER"
    return first.opname in _READING_STEPS or second.argrepr == "[]"


def _is_copied(steps: list[dis.Instruction], at: int) -> bool:
    """Whether the value that a step loads is the first argument of `dict`, or is passed to a call that has the keyword
    `env`."""
    before = steps[at - 2 if steps[at].opname == "LOAD_ATTR" else at - 1]
    if before.opname in ("LOAD_GLOBAL", "LOAD_NAME") and before.argval == "dict":
        return True
    if not steps[at + 1].opname.startswith(("LOAD_CONST", "LOAD_FAST", "LOAD_SMALL", "LOAD_COMMON")):
        return False
    for step in steps[at + 1 :]:
        if step.opname.startswith(("CALL", "STORE_", "DELETE_")):
            return False
        if step.opname == "LOAD_CONST" and type(step.argval) is tuple:
            return "env" in step.argval
    return False


def _imports(code: CodeType) -> Iterator[tuple[str, str]]:
    """The modules that the code may import, each with the folder of a relative import. What it takes from a module may
    be a module too."""
    if dis.opmap["IMPORT_NAME"] not in code.co_code[::2]:
        return
    steps = _operations(code)
    module = folder = ""
    for at, (name, number) in enumerate(steps):
        if name == "IMPORT_NAME":
            module = code.co_names[number >> _IMPORT_SHIFT]
            kind, level = steps[at - 2]
            level = code.co_consts[level] if kind == "LOAD_CONST" else level
            is_relative = isinstance(level, int) and level > 0
            folder = os.path.normpath(os.path.join(code.co_filename, *[".."] * level)) if is_relative else ""
            yield module, folder
        elif name == "IMPORT_FROM":
            yield f"{module}.{code.co_names[number]}".lstrip("."), folder
