"""Splits a module's source into its top-level statements, and says what each binds, names and may change.

Role: pure. `reach.py` decides from this which statements a task depends on. Comments and line numbers do not count.

A *reference* is a module's name followed by attributes: `("config", "LIMIT")`. Locals are left out, and a name that a
function imports is replaced by what it stands for.
"""

from __future__ import annotations

import ast
import copy
import re
from collections.abc import Iterable, Iterator
from functools import cached_property
from hashlib import blake2b
from importlib.util import resolve_name

Reference = tuple[str, ...]
Definition = ast.FunctionDef | ast.AsyncFunctionDef

FUNCTION, CLASS, CONSTANT, CONTAINER, IMPORT, OTHER = "function", "class", "constant", "container", "import", "other"
"""Kinds of statements. A decorated function is `OTHER`: its name may stand for any object."""
CALLED = "()"
"""Ends a reference that stands for the result of a call."""

_MUTATORS = frozenset(
    (
        "add", "append", "appendleft", "clear", "discard", "extend", "insert", "pop", "popitem", "register", "remove",
        "setdefault", "update", "__setitem__",
    )
)  # fmt: skip
_OUTPUT = frozenset(("print", "debug", "info", "warning", "warn", "error", "exception", "critical", "success", "log"))
SETTER = re.compile(r"set_\w+|seterr|\w*seed|load_dotenv")
"""Functions that are called for their effects, even if the result is kept."""
_CONTAINERS = frozenset(("dict", "list", "set", "defaultdict", "OrderedDict", "Counter", "deque"))
_LITERAL_NODES = (ast.Constant, ast.Tuple, ast.UnaryOp, ast.BinOp, ast.operator, ast.unaryop, ast.expr_context)
_WORD = re.compile(r"(@?)([^\W\d]\w*)(\(?)")


class Statement:
    """A top-level statement, or one name of an import."""

    def __init__(self, module: str, node: ast.stmt, kind: str) -> None:
        self.module = module
        self.node = node
        self.kind = kind
        self.binds: set[str] = set()
        self.aliases: list[tuple[str, Reference]] = []
        """The names that it imports; `*` for all of a module."""
        self.imports: set[Reference] = set()
        """What the statement may import, also in functions."""
        self.reads: set[Reference] = set()
        self.calls: set[Reference] = set()
        """Apart from `reads`: a function that is only called does not show its docstring."""
        self.fills: set[Reference] = set()
        """What the statement stores items in, without reading any."""
        self.writes: set[Reference] = set()
        self.early_writes: set[Reference] = set()
        self.early_uses: set[Reference] = set()
        """`early_writes`, `early_uses` and the next field leave out a decorator's wrapper, which does not run when the
        decorator does."""
        self.affects: set[Reference] = set()
        """The callees and arguments of calls that are made for their effects."""
        self.alters: set[Reference] = set()
        """What the statement may change through a local variable."""
        self.origins: set[Reference] = set()
        """What the values that it binds or returns may be parts of."""
        self.runs: set[Reference] = set()
        """What the statement calls while the module is imported."""
        self.passes: set[Reference] = set()
        """The arguments of these calls."""
        self.decorators: set[Reference] = set()
        self.bases: set[Reference] = set()
        self.attributes: set[str] = set()
        """All names after a dot, of methods and of annotated fields."""
        self.strings: set[str] = set()
        self.evaluates = False
        """The statement passes an expression that is not in its source to a `query` or `eval` method."""
        self.acts = False
        """The statement changes something while the module is imported."""

    @cached_property
    def digest(self) -> bytes:
        return _digest(self.node)

    @cached_property
    def bare_digest(self) -> bytes:
        """The statement's hash, without what a call of a plain function cannot notice."""
        if self.kind != FUNCTION:
            return self.digest
        assert isinstance(self.node, Definition)
        node = copy.copy(self.node)
        node.body, node.returns, node.args = _without_docstring(node.body), None, copy.deepcopy(node.args)
        for argument in _arguments(node.args):
            argument.annotation = None
        return _digest(node)

    @property
    def is_blank(self) -> bool:
        """Whether the statement assigns a literal or an empty container."""
        if self.kind != CONTAINER:
            return self.kind == CONSTANT
        value = getattr(self.node, "value")  # noqa: B009
        if isinstance(value, ast.Call):
            return not value.keywords and (not value.args or _chain(value.func)[-1] == "defaultdict")
        return not (value.keys if isinstance(value, ast.Dict) else value.elts)

    @cached_property
    def has_parameters(self) -> bool:
        return any(isinstance(each, ast.arg) for each in ast.walk(self.node))

    @property
    def lines(self) -> range:
        first = min(each.lineno for each in (self.node, *getattr(self.node, "decorator_list", ())))
        return range(first, (self.node.end_lineno or first) + 1)


class Outline:
    """`source` that is no Python, such as an extension module, has no statements, and counts as a whole."""

    def __init__(self, module: str, source: bytes, is_package: bool) -> None:
        self.module = module
        self.statements: list[Statement] = []
        self.opaque = b""
        package = module if is_package else module.rpartition(".")[0]
        try:
            self.statements = [_Reader(module, package, node).statement for node in _split(ast.parse(source).body)]
        except SyntaxError, ValueError, RecursionError:
            self.opaque = blake2b(source, digest_size=16).digest()
        self.bound: dict[str, list[Statement]] = {}
        for statement in self.statements:
            for name in statement.binds:
                self.bound.setdefault(name, []).append(statement)

    def at(self, line: int) -> list[Statement]:
        return [statement for statement in self.statements if line in statement.lines]


def words_in(strings: Iterable[str]) -> Iterator[tuple[str, bool]]:
    """The identifiers in strings, and whether each looks like code: `@LIMIT`, `scale(x)`."""
    for text in strings:
        for at, word, parenthesis in _WORD.findall(text):
            yield word, bool(at or parenthesis)


def _digest(node: ast.AST) -> bytes:
    return blake2b(ast.dump(node).encode(errors="backslashreplace"), digest_size=16).digest()


def _is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def _without_docstring(body: list[ast.stmt]) -> list[ast.stmt]:
    return body[1:] if body and _is_docstring(body[0]) else body


def _arguments(node: ast.arguments) -> list[ast.arg]:
    return [*node.posonlyargs, *node.args, *node.kwonlyargs, *filter(None, (node.vararg, node.kwarg))]


def _split(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    for index, node in enumerate(body):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                single = copy.copy(node)
                single.names = [alias]
                yield single
        elif pairs := _parallel(node):
            yield from (ast.copy_location(ast.Assign([name], value), node) for name, value in pairs)
        elif isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            yield from _split(node.orelse)
        elif index == 0 and isinstance(node, ast.Expr) and _is_docstring(node):
            yield ast.copy_location(ast.Assign([ast.Name("__doc__", ast.Store())], node.value), node)
        else:
            yield node


def _parallel(node: ast.stmt) -> list[tuple[ast.expr, ast.expr]]:
    """The parts of `a, b = 1, 2`, if they are independent."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=names)], value=ast.Tuple(elts=values)) if len(names) == len(values):
            bound = {each.id for each in names if isinstance(each, ast.Name)}
            used = {each.id for each in ast.walk(node.value) if isinstance(each, ast.Name)}
            if len(bound) == len(names) and bound.isdisjoint(used) and ast.Starred not in map(type, values):
                return list(zip(names, values, strict=True))
    return []


def _kind_of(node: ast.stmt) -> str:
    if isinstance(node, Definition):
        return OTHER if node.decorator_list else FUNCTION
    if isinstance(node, ast.ClassDef):
        return CLASS
    if isinstance(node, ast.Import | ast.ImportFrom):
        return IMPORT
    if isinstance(node, ast.Assign | ast.AnnAssign) and (value := node.value) is not None:
        if isinstance(value, ast.Dict | ast.List | ast.Set):
            return CONTAINER
        if isinstance(value, ast.Call) and _chain(value.func)[-1:] in [(name,) for name in _CONTAINERS]:
            return CONTAINER
        if all(isinstance(each, _LITERAL_NODES) for each in ast.walk(value)):
            return CONSTANT
    return OTHER


def _chain(node: ast.AST) -> tuple[str, ...]:
    """`a.b.c` as names; empty for another expression."""
    names: list[str] = []
    while isinstance(node, ast.Attribute):
        names.append(node.attr)
        node = node.value
    return (node.id, *reversed(names)) if isinstance(node, ast.Name) else ()


def _root(node: ast.AST) -> tuple[str, ...]:
    """The chain with which an expression such as `a.b[0].c()` begins."""
    while not (chain := _chain(node)) and isinstance(node, ast.Attribute | ast.Subscript | ast.Call | ast.Starred):
        node = node.func if isinstance(node, ast.Call) else node.value
    return chain


def _origins(node: ast.AST) -> list[tuple[str, ...]]:
    """The chains whose objects an expression may give, or give parts of."""
    match node:
        case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.BoolOp(values=parts):
            return [chain for part in parts for chain in _origins(part)]
        case ast.IfExp(body=first, orelse=second):
            return _origins(first) + _origins(second)
        case ast.Call(func=function):
            return [(*chain, CALLED) for chain in _origins(function)]
    if chain := _chain(node):
        return [chain]
    return _origins(node.value) if isinstance(node, ast.Attribute | ast.Subscript | ast.Starred) else []


class _Scope:
    """A function or comprehension. Which of its names are local is known only at its end."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.locals = set(names)
        self.globals: set[str] = set()
        self.aliases: list[tuple[str, Reference]] = []
        self.noted: list[tuple[set[Reference], tuple[str, ...]]] = []
        self.origins: dict[str, list[tuple[str, ...]]] = {}

    def origins_of(self, name: str) -> list[tuple[str, ...]]:
        """The references that a local variable was assigned from, also through other variables."""
        names = [name]
        found: list[tuple[str, ...]] = []
        for each in names:
            found += self.origins.get(each, ())
            names += {chain[0] for chain in self.origins.get(each, ())}.difference(names)
        return found


class _Reader(ast.NodeVisitor):
    def __init__(self, module: str, package: str, node: ast.stmt) -> None:
        self._package = package
        self.statement = statement = Statement(module, node, _kind_of(node))
        self._scope = self._top = _Scope()
        self._in_function = self._in_class = self._in_wrapper = False
        self.visit(node)
        statement.binds = self._top.locals | {x for x, _ in self._top.aliases}
        statement.aliases = self._top.aliases
        for into, chain in self._top.noted:
            into.add((module, *chain))

    def _note(self, into: set[Reference], chain: tuple[str, ...]) -> None:
        statement = self.statement
        if not chain or (self._in_wrapper and into is statement.affects):
            return
        self._scope.noted.append((into, chain))
        if not self._in_wrapper and into is statement.writes:
            self._scope.noted.append((statement.early_writes, chain))
        elif not self._in_wrapper and (into is statement.reads or into is statement.calls):
            self._scope.noted.append((statement.early_uses, chain))

    def _bind(self, name: str) -> None:
        if not self._in_class:
            self._scope.locals.add(name)

    def _inside(self, names: Iterable[str], nodes: Iterable[ast.AST], is_function: bool) -> None:
        before = self._scope, self._in_function, self._in_class
        scope = self._scope = _Scope(names)
        self._in_function = self._in_function or is_function
        self._in_class = False
        for node in nodes:
            self.visit(node)
        self._scope, self._in_function, self._in_class = before
        for into in (self.statement.writes, *(() if self._in_wrapper else (self.statement.early_writes,))):
            into.update((self.statement.module, name) for name in scope.globals & scope.locals)
        self._pass_outward(scope)

    def _pass_outward(self, scope: _Scope) -> None:
        """Resolves the names that were noted in an inner scope, or notes them in the present one."""
        statement = self.statement
        changed = {x[0] for into, x in scope.noted if into is statement.early_writes or into is statement.affects}
        returned = {x[0] for into, x in scope.noted if into is statement.origins}
        for into, variables in ((statement.alters, changed), (statement.origins, returned)):
            scope.noted += [(into, chain) for name in variables for chain in scope.origins_of(name)]
        for into, chain in scope.noted:
            imported = [reference for name, reference in scope.aliases if name == chain[0]]
            into.update((*reference, *chain[1:]) for reference in imported)
            if chain[0] in scope.globals or not (imported or chain[0] in scope.locals):
                self._scope.noted.append((into, chain))

    # --- names --------------------------------------------------------------------------------------------------------

    def visit_Name(self, node: ast.Name) -> None:
        if isinstance(node.ctx, ast.Load):
            self._note(self.statement.reads, (node.id,))
        else:
            self._bind(node.id)

    def visit_Global(self, node: ast.Global) -> None:
        self._scope.globals.update(node.names)

    def visit_MatchAs(self, node: ast.MatchAs | ast.MatchStar) -> None:
        if node.name:
            self._bind(node.name)
        self.generic_visit(node)

    visit_MatchStar = visit_MatchAs

    def visit_Constant(self, node: ast.Constant) -> None:
        if isinstance(node.value, str):
            self.statement.strings.add(node.value)

    def visit_Attribute(self, node: ast.Attribute) -> None:
        chain = _chain(node)
        self.statement.attributes.update(chain[1:] or (node.attr,))
        if not isinstance(node.ctx, ast.Load):
            self._store(_root(node))
            if len(chain) > 2 or not chain:
                self.visit(node.value)
            else:
                self._note(self.statement.reads, chain)
        elif chain:
            self._note(self.statement.reads, chain)
        else:
            self.visit(node.value)

    def visit_Subscript(self, node: ast.Subscript) -> None:
        chain = _chain(node.value)
        if not isinstance(node.ctx, ast.Load):
            self._store(_root(node))
        if chain and not isinstance(node.ctx, ast.Load):
            self._note(self.statement.fills, chain)
        elif chain == ("sys", "modules") and _chain(node.slice) == ("__name__",):
            self._note(self.statement.reads, ("globals",))
        else:
            self.visit(node.value)
        self.visit(node.slice)

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        if isinstance(node.target, ast.Name):
            self._note(self.statement.reads, (node.target.id,))
            if self._scope is self._top:
                self._store((node.target.id,))
        self.generic_visit(node)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        self.statement.attributes.update(_chain(node.target))
        self._assign(node, [node.target], node.value)

    def visit_Assign(self, node: ast.Assign) -> None:
        self._assign(node, node.targets, node.value)

    def visit_For(self, node: ast.For | ast.comprehension) -> None:
        self._assign(node, [node.target], node.iter)

    visit_comprehension = visit_For

    def _assign(self, node: ast.AST, targets: list[ast.expr], value: ast.expr | None) -> None:
        origins = [] if value is None else _origins(value)
        if self._scope is self._top:
            for chain in origins:
                self._note(self.statement.origins, chain)
        elif origins:
            for each in (each for target in targets for each in ast.walk(target)):
                if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
                    self._scope.origins.setdefault(each.id, []).extend(origins)
        self.generic_visit(node)

    def visit_Return(self, node: ast.Return) -> None:
        for chain in _origins(node.value) if node.value else ():
            self._note(self.statement.origins, chain)
        self.generic_visit(node)

    def _store(self, chain: tuple[str, ...]) -> None:
        self._note(self.statement.writes, chain)
        self.statement.acts |= not self._in_function

    def visit_Import(self, node: ast.Import) -> None:
        for alias in node.names:
            self.statement.imports.add((alias.name,))
            top = alias.name.partition(".")[0]
            self._alias(alias.asname or top, (alias.name if alias.asname else top,))

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        try:
            module = resolve_name("." * node.level + (node.module or ""), self._package)
        except ImportError, ValueError:
            return
        for alias in node.names:
            reference = (module,) if alias.name == "*" else (module, alias.name)
            self.statement.imports.add(reference)
            self._alias(alias.asname or alias.name, reference)

    def _alias(self, name: str, reference: Reference) -> None:
        self._scope.aliases.append((name, reference))
        self._scope.locals.update({name} & self._scope.globals)
        if self._in_class or name in self._scope.globals:  # its users are in other scopes
            self.statement.reads.add(reference)

    # --- calls --------------------------------------------------------------------------------------------------------

    def visit_Expr(self, node: ast.Expr) -> None:
        call = node.value
        if not isinstance(call, ast.Call):
            self.visit(call)
            return
        chain = _chain(call.func)
        if not chain or chain[-1] not in _OUTPUT:
            self.statement.acts |= not self._in_function
            for each in (call.func, *call.args, *(keyword.value for keyword in call.keywords)):
                self._note(self.statement.affects, _root(each))
        self._call(call, fills=len(chain) > 1 and chain[-1] in _MUTATORS)

    def visit_Call(self, node: ast.Call) -> None:
        if (chain := _chain(node.func)) and SETTER.fullmatch(chain[-1]):
            self.statement.acts |= not self._in_function
            self._note(self.statement.affects, chain)
        self._call(node, fills=False)

    def _call(self, node: ast.Call, fills: bool) -> None:
        statement = self.statement
        chain = _chain(node.func)
        arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
        method = node.func.attr if isinstance(node.func, ast.Attribute) else ""
        statement.attributes.update(chain[1:])
        if method in _MUTATORS:
            self._note(statement.writes, _root(node.func))
        if chain in (("setattr",), ("delattr",)) and arguments:
            self._store(_root(arguments[0]))
        if method in ("query", "eval") and arguments and not isinstance(arguments[0], ast.Constant):
            statement.evaluates = True
        if chain in (("vars",), ("locals",)) and not arguments and self._scope is self._top:
            self._note(statement.reads, ("globals",))
        if not self._in_function and (not chain or chain[-1] not in _OUTPUT):
            self._note(statement.runs, _root(node.func))
            for each in arguments:
                self._note(statement.passes, _root(each))
        if fills:
            self._note(statement.fills, chain[:-1])
        elif chain:
            self._note(statement.calls, chain)
        else:
            self.visit(node.func)
        for each in arguments:
            self.visit(each)

    # --- scopes -------------------------------------------------------------------------------------------------------

    def _define(self, node: Definition | ast.ClassDef) -> None:
        self._bind(node.name)
        if self._in_class:
            self.statement.attributes.add(node.name)
        for each in (*node.decorator_list, *getattr(node, "type_params", ())):
            self.visit(each)
            if not self._in_function:
                self._note(self.statement.decorators, _root(each))

    def visit_FunctionDef(self, node: Definition) -> None:
        self._define(node)
        for each in filter(None, (node.args, node.returns)):
            self.visit(each)
        before = self._in_wrapper
        wraps = any(_root(each)[-1:] == ("wraps",) for each in node.decorator_list)
        self._in_wrapper |= self._in_function and (wraps or node.args.vararg is not None)
        self._inside((each.arg for each in _arguments(node.args)), _without_docstring(node.body), is_function=True)
        self._in_wrapper = before

    visit_AsyncFunctionDef = visit_FunctionDef

    def visit_Lambda(self, node: ast.Lambda) -> None:
        self.visit(node.args)
        self._inside((each.arg for each in _arguments(node.args)), [node.body], is_function=True)

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        self._define(node)
        for base in (*node.bases, *(keyword.value for keyword in node.keywords)):
            self.visit(base)
            if not self._in_function:
                self._note(self.statement.bases, _root(base))
        if node.keywords:
            self.statement.attributes.add("__init_subclass__")  # a metaclass sees subclasses too
        before, self._in_class = self._in_class, True
        for each in _without_docstring(node.body):
            self.visit(each)
        self._in_class = before

    def visit_ListComp(self, node: ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp) -> None:
        self.visit(node.generators[0].iter)  # which the enclosing scope evaluates
        self._inside((), ast.iter_child_nodes(node), is_function=False)

    visit_SetComp = visit_DictComp = visit_GeneratorExp = visit_ListComp
