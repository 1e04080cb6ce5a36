"""Decides which statements of the user's modules a task depends on.

Role: pure. It starts from the names that the task's function uses, and from what its worker has seen it do
(`watching.py`). A statement counts if

- it binds a name that a counted statement uses, in code or as a word in a string;
- it may change something that a counted statement uses: it fills a registry, derives from a class whose subclasses are
  listed, sets an attribute, or configures a package;
- its module is used as a whole: it is passed around, imported by a computed name, or looked into by `eval`.

All others, such as the later stages of a pipeline, do not count. When in doubt, a statement counts.

Rejected: tracing calls (it misses what a cache has answered).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from ftray.features.checkpoints.outline import (
    CALLED,
    CLASS,
    CONSTANT,
    CONTAINER,
    FUNCTION,
    IMPORT,
    SETTER,
    Outline,
    Reference,
    Statement,
    words_in,
)

Find = Callable[[str], Outline | str | None]
"""A module's name -> the user's module, the name of the installed package that has it, or None."""

_LOOKS_INSIDE = frozenset(("eval", "exec", "globals"))
_SHOWS_GLOBALS = frozenset(("__globals__", "f_globals"))
_ONLY_DEFINE = sys.stdlib_module_names | {
    "attr",
    "attrs",
    "click",
    "ftray",
    "jax",
    "loguru",
    "msgspec",
    "numba",
    "pydantic",
    "pydantic_settings",
    "pytest",
    "ray",
    "sklearn",
    "tenacity",
    "torch",
    "typer",
    "typing_extensions",
}
"""Packages whose decorators and base classes affect only what they define, unless they are named `register`."""


class Target(NamedTuple):
    """A global of the user's module, all of them (`name` is `*`), or an installed package (`name` is empty)."""

    module: str
    name: str


_ANY_PACKAGE = Target("any package", "")
_ANYTHING = Target("anything", "")
_PROCESS_WIDE: dict[Reference, Target] = {
    ("os", "environ"): _ANY_PACKAGE, ("os", "putenv"): _ANY_PACKAGE, ("dotenv", "load_dotenv"): _ANYTHING,
    ("random", "seed"): _ANY_PACKAGE, ("sys", "path"): _ANYTHING,
}  # fmt: skip
"""Settings, and who notices a change of them without naming them."""


class Reached(NamedTuple):
    """The globals and the user's modules that a function's code can use."""

    names: Set[str]
    modules: Set[str]


class Reach:
    """`modules` are loaded beside those that the counted ones import."""

    def __init__(self, find: Find, modules: Iterable[str] = ()) -> None:
        self._find = find
        self.outlines: dict[str, Outline] = {}
        self.counted: dict[Statement, bool] = {}
        """And whether more than its behaviour in a call counts."""
        self.targets: set[Target] = set()
        self.missing: set[str] = set()
        """Modules that counted code imports if they exist."""
        self.attributes: set[str] = set()
        self.strings: set[str] = set()
        self._ahead: list[Statement] = []
        self._whole: set[tuple[str, bool]] = set()
        self._effects: dict[Statement, set[Target]] = {}
        for module in modules:
            self.load(module)

    @property
    def packages(self) -> set[str]:
        return {target.module for target in self.targets if not target.name}

    def load(self, module: str) -> None:
        """Adds a module, with the packages around it and whatever they import at their top."""
        ahead = [module]
        while ahead:
            name = ahead.pop()
            if name and name not in self.outlines and isinstance(outline := self._find(name), Outline):
                self.outlines[name] = outline
                ahead.append(name.rpartition(".")[0])
                for statement in outline.statements:
                    if statement.aliases:
                        ahead += _modules_in(statement.imports)

    def use(self, reference: Reference, called: bool = False) -> None:
        for target, rest in self._resolve(reference, set(), partial(self._count, described=True)):
            self._reach(target, not called or bool(rest))
            if (target.module, *rest[:1]) == ("sys", "modules"):
                self.attributes.add("sys.modules")

    def follow(self) -> None:
        """Counts what the uses so far name, but not what may change it."""
        while self._ahead:
            self._follow(self._ahead.pop())

    def finish(self) -> None:
        """Counts all that follows from the uses so far."""
        while True:
            self.follow()
            for outline in list(self.outlines.values()):
                if "sys.modules" in self.attributes:
                    self._count_all(outline.module, False)
                for statement in outline.statements:
                    if statement not in self.counted and self._changes_something_used(statement):
                        self._count(statement, True)
            if not self._ahead:
                return

    def digests(self) -> dict[str, bytes]:
        """The hashes of the counted statements: by name, and then for each module of the others and of their order."""
        named: dict[str, list[bytes]] = {}
        rest: dict[str, list[bytes]] = {}
        for module, outline in sorted(self.outlines.items()):
            if outline.opaque:
                rest[f"the module {module}"] = [outline.opaque]
            for each in outline.statements:
                if each in self.counted:
                    digest = each.digest if self.counted[each] or "__doc__" in self.attributes else each.bare_digest
                    for name in sorted(each.binds):
                        named.setdefault(f"{module}.{name}", []).append(digest)
                    if each.kind not in (FUNCTION, IMPORT):
                        rest.setdefault(f"the module {module}", []).append(digest)
        return {name: blake2b(b"".join(parts), digest_size=16).digest() for name, parts in (named | rest).items()}

    def is_cache(self, module: str, name: str) -> bool:
        """Whether a global starts as a literal, and only functions that run after the import change it."""
        self.load(module)
        bound = self.outlines[module].bound.get(name, ()) if module in self.outlines else ()
        if not bound or not all(each.is_blank for each in bound):
            return False
        target = Target(module, name)
        writers = [x for each in list(self.outlines.values()) for x in each.statements if target in self._effects_of(x)]
        return bool(writers) and not any(each.acts or target in self._effects_at_import(each) for each in writers)

    def set_by_others(self, roots: Mapping[Reference, bool]) -> list[Target]:
        """The used globals that start blank, and that only functions which the roots do not lead to can fill, from
        their arguments. No source says what they hold."""
        writers: dict[Target, list[Statement]] = {}
        for statement in list(self.counted):
            for target in self._effects_of(statement) & self.targets:
                writers.setdefault(target, []).append(statement)
        found = [x for x, each in writers.items() if any(y.has_parameters for y in each) and self.is_cache(*x)]
        if not found:
            return []
        own = Reach(self._find)
        for reference, called in roots.items():
            own.use(reference, called)
        own.follow()
        return sorted(x for x in found if x in own.targets and own.counted.keys().isdisjoint(writers[x]))

    # --- names --------------------------------------------------------------------------------------------------------

    def _resolve(
        self, reference: Reference, seen: set[Reference], on_import: Callable[[Statement], None] | None = None
    ) -> Iterator[tuple[Target, Reference]]:
        """What a reference may stand for, with the attributes that are left."""
        if reference in seen or len(reference) > 64:  # modules may import each other's names in a circle
            return
        seen.add(reference)
        module = reference[0]
        names = reference[1:]
        outline = self._find(module)
        if not isinstance(outline, Outline):
            if outline is not None:
                yield Target(outline, ""), names
            elif on_import is not None:
                self.missing.add(module)
            return
        self.load(module)
        if not names or names[0] == "__dict__":
            yield Target(module, "*"), ()
            return
        name = names[0]
        rest = names[1:]
        yield Target(module, name), rest
        for statement in (*outline.bound.get(name, ()), *outline.bound.get("*", ())):
            for alias, original in statement.aliases:
                if alias == name or alias == "*":
                    further = (*original, *(names if alias == "*" else rest))
                    found = list(self._resolve(further, seen, on_import))
                    if on_import is not None and (alias == name or found):
                        on_import(statement)
                    yield from found
        if self._find(f"{module}.{name}") is not None:
            yield from self._resolve((f"{module}.{name}", *rest), seen, on_import)
        elif name not in outline.bound and "__getattr__" in outline.bound:
            yield Target(module, "__getattr__"), ()

    def _bindings(self, target: Target) -> list[Statement]:
        outline = self.outlines.get(target.module) if target.name else None
        return [] if outline is None else outline.bound.get(target.name, [])

    def _reach(self, target: Target, described: bool) -> None:
        self.targets.add(target)
        if target.name == "*":
            self._count_all(target.module, False)
            return
        for statement in self._bindings(target):
            self._count(statement, described)

    def _count_all(self, module: str, with_imported: bool) -> None:
        if (module, with_imported) in self._whole:
            return
        self._whole.add((module, with_imported))
        for statement in self.outlines[module].statements:
            self._count(statement, True)
            for _, original in statement.aliases:
                for target, _ in self._resolve(original, set()):
                    if target.name != "*" or with_imported or target.module.startswith(f"{module}."):
                        self._reach(target, True)

    def _count(self, statement: Statement, described: bool) -> None:
        if statement not in self.counted:
            self._ahead.append(statement)
        self.counted[statement] = described or self.counted.get(statement, False)

    def _follow(self, statement: Statement) -> None:
        module = statement.module
        self.targets.update(Target(module, name) for name in statement.binds)
        self.attributes |= statement.attributes | (statement.strings & {"__subclasses__"})
        self.strings |= statement.strings
        for imported in _modules_in(statement.imports):
            self.load(imported)
        self.missing.update(each[0] for each in statement.imports if self._find(each[0]) is None)
        for reference in statement.reads:
            self.use(reference)
        for reference in statement.calls:
            self.use(reference, called=True)
        for reference in statement.fills:
            kinds = {each.kind for target, _ in self._resolve(reference, set()) for each in self._bindings(target)}
            if kinds - {IMPORT} != {CONTAINER}:
                self.use(reference)
        names = {each[1] for each in statement.reads | statement.calls if each[0] == module and len(each) > 1}
        self.attributes |= names & {"getenv", "environ", "exec", "run_path"}
        if names & _LOOKS_INSIDE or statement.attributes & _SHOWS_GLOBALS:
            self._count_all(module, True)
        self._follow_strings(statement)

    def _follow_strings(self, statement: Statement) -> None:
        """Uses the globals that a statement's strings may name."""
        module = statement.module
        outline = self.outlines[module]
        words = list(words_in(statement.strings))
        if statement.evaluates:
            words += [(name, False) for name in outline.bound]
        for word, is_code in words:
            kinds = {each.kind for each in outline.bound.get(word, ()) if is_code or not _defines_function(each)}
            if kinds and (is_code or not self._is_module((module, word))):
                self.use((module, word))

    def _is_module(self, reference: Reference) -> bool:
        return any(target.name in ("", "*") for target, _ in self._resolve(reference, set()))

    # --- effects ------------------------------------------------------------------------------------------------------

    def _changes_something_used(self, statement: Statement) -> bool:
        if statement.kind == IMPORT:
            return False
        effects = self._effects_of(statement)
        if statement.bases and "__subclasses__" in self.attributes:
            effects = effects | {target for target, _ in self._all(statement.bases)}
        if not effects.isdisjoint(self.targets) or _ANYTHING in effects:
            return True
        if _ANY_PACKAGE in effects and self.packages - (sys.stdlib_module_names - {"subprocess"}) - {"ftray"}:
            return True
        return any(each.name == "*" and each.module == used.module for each in effects for used in self.targets)

    def _all(self, references: Iterable[Reference]) -> list[tuple[Target, Reference]]:
        return [found for reference in references for found in self._resolve(reference, set())]

    def _effects_of(self, statement: Statement) -> set[Target]:
        if statement not in self._effects:
            written = {target for target, _ in self._written(statement.writes) if target.name or statement.acts}
            self._effects[statement] = written | self._effects_at_import(statement)
        return self._effects[statement]

    def _written(self, references: set[Reference]) -> list[tuple[Target, Reference]]:
        """The targets of these writes, without the names of imports that lead there."""
        return [each for each in self._all(references) if not self._is_only(each[0], IMPORT)]

    def _is_only(self, target: Target, *kinds: str) -> bool:
        bindings = self._bindings(target)
        return bool(bindings) and all(each.kind in kinds for each in bindings)

    def _mutable(self, found: Iterable[tuple[Target, Reference]], packages: bool) -> set[Target]:
        return {
            target
            for target, _ in found
            if (target.name == "*" or self._bindings(target) or (packages and not target.name))
            and not self._is_only(target, FUNCTION, CONSTANT, IMPORT)
        }

    def _effects_at_import(self, statement: Statement) -> set[Target]:
        called = self._all(statement.runs | statement.decorators)
        made = [each for each in called if each[1] or not self._is_only(each[0], CLASS, IMPORT)]
        effects = self._mutable(made + self._all(statement.passes), packages=False)
        if statement.acts:
            effects |= self._mutable(self._all(statement.affects), packages=True)
            effects |= self._indirect_effects(statement, statement.writes, packages=True)
        for target, rest in self._all(statement.decorators | statement.bases):
            if not target.name and (target.module not in _ONLY_DEFINE or "regist" in ".".join(rest)):
                effects.add(target)
        ahead = [each for target, _ in called for each in self._bindings(target)]
        for target in self._ancestors(statement):
            bindings = self._bindings(target)
            if any("__init_subclass__" in each.attributes or each.kind not in (CLASS, IMPORT) for each in bindings):
                effects.add(target)
                ahead += bindings
        return effects | self._effects_of_callees(statement, ahead)

    def _effects_of_callees(self, statement: Statement, ahead: list[Statement]) -> set[Target]:
        """The effects of the code that a statement runs at import. `ahead` are the definitions that it calls."""
        effects: set[Target] = set()
        seen = {statement}
        while ahead:
            if (each := ahead.pop()) not in seen:
                seen.add(each)
                effects.update(
                    target for target, _ in self._written(each.early_writes) if target.name or statement.acts
                )
                effects |= self._mutable(self._all(each.affects), packages=statement.acts)
                effects |= self._indirect_effects(each, each.early_writes, packages=statement.acts)
                used = self._all(each.early_uses)
                if not _defines_function(each) and each.kind != CLASS:  # such as `register = REGISTRY.add`
                    effects |= self._mutable(used, packages=False)
                ahead += [further for target, _ in used for further in self._bindings(target)]
        return effects

    def _indirect_effects(self, statement: Statement, writes: set[Reference], packages: bool) -> set[Target]:
        """What a statement changes under another name, as in `part = CONFIG["a"]; part["b"] = 1`, or without one."""
        written = self._all(writes)
        affected = self._all(statement.affects)
        ahead = self._all(statement.alters)
        ahead += [each for target, _ in written + affected for each in self._origins(target)]
        shared: set[tuple[Target, Reference]] = set()
        while ahead:
            target, rest = each = ahead.pop()
            if each not in shared and not self._is_new(target, rest):
                shared.add(each)
                ahead += self._origins(target)
        effects = self._mutable(shared, packages)
        changed = [(target.module, *rest[:1]) for target, rest in (*written, *shared) if not target.name]
        changed += [(target.module, *rest) for target, rest in affected if not target.name]
        effects.update(_PROCESS_WIDE[each] for each in changed if each in _PROCESS_WIDE)
        effects.update(target for target, rest in affected if not target.name and rest and SETTER.fullmatch(rest[-1]))
        module = statement.module
        if (module, "globals") in writes or (module, "exec") in statement.affects or ("sys", "modules") in changed:
            effects.add(Target(module, "*"))
        return effects

    def _origins(self, target: Target) -> list[tuple[Target, Reference]]:
        return [found for each in self._bindings(target) if each.kind != CLASS for found in self._all(each.origins)]

    def _is_new(self, target: Target, rest: Reference) -> bool:
        """Whether the target is the result of a call that makes an object, unlike `decimal.getcontext()`."""
        if CALLED not in rest:
            return False
        if target.name:
            return rest[0] == CALLED and self._is_only(target, CLASS, IMPORT)
        return not rest[rest.index(CALLED) - 1].startswith(("get_", "getcontext"))

    def _ancestors(self, statement: Statement) -> set[Target]:
        found: set[Target] = set()
        ahead = [statement]
        while ahead:
            for target, _ in self._all(ahead.pop().bases):
                if target not in found:
                    found.add(target)
                    ahead += self._bindings(target)
        return found


def _defines_function(statement: Statement) -> bool:
    return hasattr(statement.node, "args")


def _modules_in(imports: Iterable[Reference]) -> list[str]:
    """`from a import b` may load `a.b`."""
    return [name for each in imports for name in {each[0], ".".join(each)}]
