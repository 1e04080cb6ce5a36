"""Follows Ray's names through the syntax tree of one file, and records the uses that fail.

Role: shell, because looking up a name imports the alias's modules. It reads statements in the order in which they would
run, and the bodies of functions afterwards. It knows only the values of `values.py`. Tests such as `hasattr(ray, "x")`
get the alias's real answer, so a fallback is read only if it would run.

Rule: a name that has failed has an unknown value, so a failed import is not reported again at each use.

Rejected: matching dotted names without scopes (a parameter `state` is not the imported module `state`).
"""

from __future__ import annotations

import ast
from collections import ChainMap, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ftray.compat.check import arguments, names
from ftray.compat.check.values import Entry, Guard, Literal, Place, RayName, Remote, Table, Value, either, plain

Scope = ChainMap[str, Value]
Function = ast.FunctionDef | ast.AsyncFunctionDef
Located = ast.expr | ast.stmt | ast.alias | ast.keyword
_OPPOSITE: dict[Value, Guard] = {Guard.TRUE: Guard.FALSE, Guard.FALSE: Guard.TRUE, Guard.VERSION: Guard.VERSION}
_UNPACKED = Literal(...)
_ABSENCE_ERRORS = {"ImportError", "ModuleNotFoundError", "AttributeError"}


@dataclass(slots=True)
class _Handler:
    """An `except` clause, or a context manager that swallows errors."""

    errors: set[str]
    recovers: bool = True
    has_caught: bool = False


class Reader:
    """Reads one file, or the cells of one notebook in order. `failures` is complete after `finish`."""

    def __init__(self) -> None:
        self.failures: set[tuple[Place, str]] = set()
        self._scope: Scope = ChainMap()
        self._enclosing = self._scope
        """The scope that a function sees if it is defined here."""
        self._functions: deque[tuple[int, Function, Scope]] = deque()
        self._handlers: list[list[_Handler]] = []
        self._globals: set[str] = set()
        self._assigned_names: set[str] = set()
        """The names that the file itself adds to Ray's modules."""
        self._cell = 0
        self._has_ended = False
        """Whether the rest of the current block cannot run."""
        self._imports_ray = False
        self._evaluates_annotations = True

    def read(self, cell: int, tree: ast.Module) -> None:
        self._cell = cell
        self._block(tree.body)

    def finish(self) -> None:
        while self._functions:
            self._cell, function, enclosing = self._functions.popleft()
            self._scope = self._enclosing = enclosing.new_child({x.arg: None for x in _parameters(function.args)})
            self._globals = set()
            self._block(function.body)

    # --- failures -----------------------------------------------------------------------------------------------------

    def _place(self, node: Located) -> Place:
        return Place(self._cell, node.lineno)

    def _fail(self, failures: Iterable[tuple[Place, Exception]]) -> None:
        for place, error in failures:
            kinds = {kind.__name__ for kind in type(error).__mro__}
            for clauses in reversed(self._handlers):
                handler = next((each for each in clauses if each.errors & kinds), None)
                if handler is not None and handler.recovers:
                    handler.has_caught = self._has_ended = True
                    break
            else:
                self.failures.add((place, str(error)))

    def _use(self, name: str, node: Located, raises: type[Exception], *, is_module: bool = False) -> Value:
        if not _is_rays(name) or name in self._assigned_names:
            return None
        self._imports_ray = True
        if reason := names.failure(name, is_module=is_module):
            self._fail([(self._place(node), raises(reason))])
            return None
        return Guard.VERSION if name == "ray.__version__" else RayName(name)

    def _import(self, name: str, node: Located) -> Value:
        return self._use(name, node, ModuleNotFoundError, is_module=True)

    # --- statements ---------------------------------------------------------------------------------------------------

    def _block(self, statements: Sequence[ast.AST]) -> bool:
        """Reads the statements that can run. Returns whether the block ends early."""
        before = self._has_ended
        self._has_ended = False
        for statement in statements:
            self._statement(statement)
            if self._has_ended:
                break
        has_ended = self._has_ended
        self._has_ended = before
        return has_ended

    def _branch(self, statements: Sequence[ast.AST], local_names: Iterable[str] = ()) -> dict[str, Value]:
        """Reads a block in a scope of its own. Returns the variables that it leaves to the code after it."""
        outer = self._scope
        assigned: dict[str, Value] = dict.fromkeys(local_names)
        self._scope = outer.new_child(assigned)
        has_ended = self._block(statements)
        self._scope = outer
        return {} if has_ended else assigned

    def _statement(self, node: ast.AST) -> None:
        match node:
            case ast.Import():
                for alias in node.names:
                    module = self._import(alias.name, alias)
                    top = alias.name.partition(".")[0]
                    self._bind(alias.asname or top, module if alias.asname else self._import(top, alias))
            case ast.ImportFrom():
                self._import_from(node)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self._define(node)
            case ast.Assign():
                value = self._value(node.value)
                for target in node.targets:
                    self._assign(target, value)
            case ast.AnnAssign():
                if self._evaluates_annotations and len(self._enclosing.maps) == 1:
                    self._value(node.annotation)
                if node.value is not None:
                    self._assign(node.target, self._value(node.value))
            case ast.Global():
                self._globals.update(node.names)
            case ast.If():
                self._if(node)
            case ast.Try() | ast.TryStar():
                self._try(node)
            case ast.With() | ast.AsyncWith():
                self._with(node)
            case ast.For() | ast.AsyncFor():
                for block in ([node.iter, node.target, *node.body], node.orelse):
                    self._block(block)
            case ast.While():
                for block in ([node.test, *node.body], node.orelse):
                    self._block(block)
            case ast.Match():
                self._value(node.subject)
                for case in node.cases:
                    self._merge(self._branch(list(ast.iter_child_nodes(case))), {})
            case _:
                self._value(node)
                self._has_ended |= _leaves(node)

    def _bind(self, name: str, value: Value) -> None:
        self._scope[name] = value
        if name in self._globals:
            module = self._scope.maps[-1]
            module[name] = either(module.get(name, value), value)

    def _import_from(self, node: ast.ImportFrom) -> None:
        module = None if node.level else self._import(node.module or "", node)
        for alias in node.names:
            if (node.module, alias.name) == ("__future__", "annotations"):
                self._evaluates_annotations = False
            elif alias.name == "TYPE_CHECKING":
                self._bind(alias.asname or alias.name, Guard.FALSE)
            elif alias.name != "*":
                # Either kind of ImportError counts as a guard, since a refused submodule raises this one.
                value = module and self._use(f"{node.module}.{alias.name}", alias, ModuleNotFoundError)
                self._bind(alias.asname or alias.name, value)

    def _define(self, node: Function | ast.ClassDef) -> None:
        kind = Remote.CLASS if isinstance(node, ast.ClassDef) else Remote.FUNCTION
        decorators = [self._call(x, kind) if isinstance(x, ast.Call) else self._value(x) for x in node.decorator_list]
        if isinstance(node, ast.ClassDef):
            self._branch([*node.bases, *node.keywords, *node.body])
        else:
            evaluated = [*node.args.defaults, *node.args.kw_defaults]
            if self._evaluates_annotations:
                evaluated += [node.returns, *(each.annotation for each in _parameters(node.args))]
            for expression in filter(None, evaluated):
                self._value(expression)
            self._functions.append((self._cell, node, self._enclosing))
        self._bind(node.name, kind if decorators[:1] == [RayName("ray.remote")] else None)

    def _assign(self, target: ast.expr, value: Value) -> None:
        if isinstance(target, ast.Name):
            self._bind(target.id, value)
        elif (name := _own_attribute(target)) is not None:
            self._bind(name, value if isinstance(value, Table) else None)
        elif isinstance(target, ast.Subscript):
            table = self._value(target.value)
            added = self._table([(self._value(target.slice), self._place(target), value)])
            if isinstance(table, Table):
                table.update(added)
        else:
            self._value(target)

    def _if(self, node: ast.If) -> None:
        test = self._value(node.test)
        if test is Guard.VERSION:
            self._has_ended |= isinstance(node.body[-1], ast.Return)
        elif isinstance(test, Guard):
            self._has_ended |= self._block(node.body if test is Guard.TRUE else node.orelse)
        else:
            self._merge(self._branch(node.body), self._branch(node.orelse))

    def _merge(self, first: dict[str, Value], second: dict[str, Value]) -> None:
        for name in first | second:
            before = self._scope.get(name, Literal(None))
            self._scope[name] = either(first.get(name, before), second.get(name, before))

    def _try(self, node: ast.Try | ast.TryStar) -> None:
        handlers = [_Handler(_error_names([each.type]), not _gives_up(each.body[-1])) for each in node.handlers]
        self._handlers.append(handlers)
        has_ended = self._block(node.body)
        self._handlers.pop()
        if not has_ended:
            self._block(node.orelse)
        for clause, handler in zip(node.handlers, handlers, strict=True):
            if clause.type is not None:
                self._value(clause.type)
            if handler.has_caught:
                self._has_ended |= has_ended and _leaves(clause.body[-1])
                self._scope.update(self._branch(clause.body, [clause.name or ""]))
                self._mark_flags(node)
            elif not (handler.errors <= _ABSENCE_ERRORS or isinstance(node.body[0], ast.Import | ast.ImportFrom)):
                self._branch(clause.body, [clause.name or ""])
        self._block(node.finalbody)

    def _mark_flags(self, node: ast.stmt) -> None:
        """Makes guards of the variables that record the failure of this `try`, such as `HAS_CHANNELS = False`."""
        for each in ast.walk(node):
            if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
                value = plain(self._scope.get(each.id))
                if value is None or isinstance(value, bool):
                    self._bind(each.id, Guard.TRUE if value else Guard.FALSE)

    def _with(self, node: ast.With | ast.AsyncWith) -> None:
        self._block(node.items)
        calls = [item.context_expr for item in node.items if isinstance(item.context_expr, ast.Call)]
        swallowing = [call for call in calls if _last_name(call.func) in ("suppress", "raises", "assertRaises")]
        self._handlers.append([_Handler(_error_names(call.args)) for call in swallowing])
        self._block(node.body)
        self._handlers.pop()

    # --- expressions --------------------------------------------------------------------------------------------------

    def _value(self, node: ast.AST) -> Value:
        match node:
            case ast.Constant():
                return Literal(node.value)
            case ast.Name(id="TYPE_CHECKING") | ast.Attribute(attr="TYPE_CHECKING"):
                return Guard.FALSE
            case ast.Name(ctx=ast.Load()):
                return self._scope.get(node.id)
            case ast.Name(id=name) | ast.MatchAs(name=str(name)):
                self._bind(name, None)
            case ast.NamedExpr():
                self._bind(node.target.id, self._value(node.value))
                return self._scope[node.target.id]
            case ast.Attribute() if (own := _own_attribute(node)) is not None:
                return self._scope.get(own)
            case ast.Attribute():
                return self._attribute(self._value(node.value), node)
            case ast.Call():
                return self._call(node)
            case ast.Dict():
                items = [
                    (self._value(key) if key else _UNPACKED, self._place(key or value), self._value(value))
                    for key, value in zip(node.keys, node.values, strict=True)
                ]
                return self._table(items)
            case ast.Subscript(ctx=ast.Del()):
                _remove(self._value(node.value), self._value(node.slice))
            case ast.BoolOp():
                return self._boolean(node)
            case ast.IfExp():
                test = self._value(node.test)
                if not isinstance(test, Guard):
                    return either(self._value(node.body), self._value(node.orelse))
                if test is not Guard.VERSION:
                    return self._value(node.body if test is Guard.TRUE else node.orelse)
            case ast.Lambda():
                self._branch([node.body], [each.arg for each in _parameters(node.args)])
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                loops = [part for each in node.generators for part in (each.iter, each.target, *each.ifs)]
                self._branch([*loops, *(x for x in ast.iter_child_nodes(node) if isinstance(x, ast.expr))])
            case _:
                operands = [x for x in ast.iter_child_nodes(node) if not isinstance(x, ast.expr_context)]
                return _combine(node, [self._value(each) for each in operands])
        return None

    def _boolean(self, node: ast.BoolOp) -> Value:
        deciding = Guard.FALSE if isinstance(node.op, ast.And) else Guard.TRUE
        result: Value = _OPPOSITE[deciding]
        for operand in node.values:
            value = self._value(operand)
            if value in (deciding, Guard.VERSION):
                return value
            if not isinstance(value, Guard):
                result = None
        return result

    def _attribute(self, owner: Value, node: ast.Attribute) -> Value:
        if not isinstance(owner, RayName):
            return owner if owner is Guard.VERSION else None
        name = f"{owner.dotted}.{node.attr}"
        if isinstance(node.ctx, ast.Store) and names.failure(name):
            self._assigned_names.add(name)
        return self._use(name, node, AttributeError)

    def _table(self, items: Sequence[tuple[Value, Place, Value]]) -> Table:
        """Makes a table from keys, places and values. The key `_UNPACKED` stands for `**value`."""
        table = Table()
        for key, place, value in items:
            if isinstance(name := plain(key), str):
                table.entries[name] = Entry(place, value)
            else:
                table.update(value if key is _UNPACKED else None)
        if self._imports_ray:
            self._fail(arguments.of_passed_environment(table))
        return table

    def _call(self, node: ast.Call, decorated: Remote = Remote.EITHER, *, is_submitted: bool = False) -> Value:
        """Reads a call. `is_submitted` says that `.remote` follows it."""
        called = _last_name(node.func)
        owner: Value = None
        if isinstance(node.func, ast.Attribute):
            if isinstance(node.func.value, ast.Call):
                owner = self._call(node.func.value, is_submitted=called == "remote")
            else:
                owner = self._value(node.func.value)
            function = self._attribute(owner, node.func)
        else:
            function = self._value(node.func)
        given = [self._value(each) for each in node.args]
        keywords = self._table(
            [(Literal(x.arg) if x.arg else _UNPACKED, self._place(x), self._value(x.value)) for x in node.keywords]
        )
        if function == RayName("ray.remote"):
            self._fail(arguments.of_options(keywords, decorated))
            return Remote.EITHER if given else function
        if function == RayName("ray.method"):
            self._fail(arguments.of_options(keywords, Remote.METHOD))
        elif isinstance(function, RayName):
            if error := names.refusal_of_call(function.dotted):
                self._fail([(self._place(node), error)])
            self._fail(arguments.of_call(function.dotted, names.value_of(function.dotted), keywords))
            return RayName(f"{function.dotted}()")
        elif called == "options" and (is_submitted or self._imports_ray):
            receiver = owner if isinstance(owner, Remote) else None
            self._fail(arguments.of_options(keywords, receiver))
            return receiver
        elif called == "dict" or (called == "update" and isinstance(owner, Table)):
            table = owner if isinstance(owner, Table) else Table()
            for each in (*given, keywords):
                table.update(each)
            return table
        elif called == "pop" and given:
            _remove(owner, given[0])
        elif Guard.VERSION in (function, *given):
            return Guard.VERSION
        else:
            return self._dynamic_name(node, called, given)
        return None

    def _dynamic_name(self, node: ast.Call, called: str, given: list[Value]) -> Value:
        """Reads a call that may name a part of Ray in a string."""
        match called, given:
            case "hasattr", [RayName(owner), Literal(str(name))]:
                return _presence(f"{owner}.{name}")
            case "getattr", [RayName(owner), Literal(str(name))]:
                return self._use(f"{owner}.{name}", node, AttributeError)
            case "getattr", [RayName(owner), Literal(str(name)), default]:
                if not names.failure(f"{owner}.{name}"):
                    return self._use(f"{owner}.{name}", node, AttributeError)
                return None if plain(default) else Guard.FALSE
            case "find_spec", [Literal(str(name))] if _is_rays(name):
                return _presence(name)
            case "import_module", [Literal(str(name))]:
                return self._import(name, node)
            case "importorskip", [Literal(str(name)), *_] if _is_rays(name):
                if not names.failure(name):
                    return self._import(name, node)
                self._has_ended = True
            case "version", [Literal("ray")]:
                return Guard.VERSION
        return None


def _combine(node: ast.AST, operands: list[Value]) -> Value:
    """Returns the value of an operator or a list, given the values of the node's children."""
    match node:
        case _ if Guard.VERSION in operands:
            return Guard.VERSION
        case ast.UnaryOp(op=ast.Not()) if isinstance(operands[-1], Guard):
            return _OPPOSITE[operands[-1]]
        case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=int(number))):
            return Literal(-number)
        case ast.Compare(ops=[ast.Is() | ast.IsNot() as test], comparators=[ast.Constant(value=None)]):
            if isinstance(operands[0], Guard):
                return _OPPOSITE[operands[0]] if isinstance(test, ast.Is) else operands[0]
        case ast.List() if all(isinstance(plain(each), str) for each in operands):
            return Literal([plain(each) for each in operands])
    return None


def _remove(table: Value, key: Value) -> None:
    if isinstance(table, Table) and isinstance(name := plain(key), str):
        table.entries.pop(name, None)


def _presence(name: str) -> Guard | None:
    """Returns whether a name exists, or None where it is not looked up."""
    if names.failure(name):
        return Guard.FALSE
    return None if names.value_of(name) is None else Guard.TRUE


def _own_attribute(node: ast.AST) -> str | None:
    """Returns a name like `self.env`, which counts as a variable of its method."""
    match node:
        case ast.Attribute(value=ast.Name(id="self"), attr=name):
            return f"self.{name}"
    return None


def _is_rays(name: str) -> bool:
    return name.partition(".")[0] == "ray"


def _last_name(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""


def _parameters(node: ast.arguments) -> list[ast.arg]:
    return [each for each in ast.iter_child_nodes(node) if isinstance(each, ast.arg)]


def _error_names(types: Sequence[ast.expr | None]) -> set[str]:
    """Returns the names of the caught classes. None stands for a bare `except`."""
    listed = [one for each in types for one in (each.elts if isinstance(each, ast.Tuple) else [each])]
    return {"BaseException" if each is None else _last_name(each) for each in listed}


def _gives_up(statement: ast.AST) -> bool:
    match statement:
        case ast.Raise() | ast.Expr(ast.Call(ast.Name("exit") | ast.Attribute(ast.Name("sys"), "exit"))):
            return True
    return False


def _leaves(statement: ast.AST) -> bool:
    match statement:
        case ast.Return() | ast.Continue() | ast.Break():
            return True
        case ast.Expr(ast.Call(ast.Attribute(ast.Name("pytest"), "skip"))):
            return True
    return _gives_up(statement)
