"""Graphs of calls: `.bind()` describes a call, and `execute` submits it after those that it depends on.

Role: shell around `.remote`. Executing a graph submits plain tasks and actor calls, so retries, reconstruction and
local mode apply unchanged.

Rules
- A node is bound after the nodes in its arguments, so the order of binding is a topological order. Execution follows
  it, which needs no recursion and keeps the calls of each actor in the order in which the program wrote them.
- Each execution runs each node once, and creates the actors of its class nodes anew.
"""

from __future__ import annotations

import io
import itertools
import pickle
from collections.abc import Mapping, Sequence
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, NoReturn, Self

from ftray.api.calls.actor_facts import ClassFacts
from ftray.api.calls.options import METHOD_OPTIONS, check_options
from ftray.api.calls.typed import Of, Runs
from ftray.base.serialization.pickler import Pickler
from ftray.exceptions import UsageTypeError, UsageValueError
from ftray.owner.shell.objects.refs import ObjectRef, check_current

if TYPE_CHECKING:
    from ftray.api.actor import ActorClass, ActorMethod
    from ftray.api.task_function import RemoteFunction

_numbers = itertools.count()
_SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))

Results = dict["DAGNode", Any]


class DAGNode:
    """A step of a graph. As an argument of `bind`, also inside another value, it stands for its result."""

    def __init__(self, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None, *after: DAGNode) -> None:
        self._args = tuple(args)
        self._kwargs = dict(kwargs or {})
        self._templates: dict[int | str, _Template] = {}
        """The arguments that have nodes inside, by position or name."""
        needs = list(after)
        places: list[tuple[int | str, Any]] = [*enumerate(self._args), *self._kwargs.items()]
        for place, value in places:
            if isinstance(value, DAGNode):
                needs.append(value)
            elif type(value) not in _SCALARS and (template := _Template(value)).nodes:
                self._templates[place] = template
                needs += template.nodes
        self._needs: tuple[DAGNode, ...] = tuple(needs)
        # Nodes that were unpickled have the numbers of another process.
        self._number: int = max([next(_numbers), *(each._number + 1 for each in needs)])
        self._last: dict[str, Any] = {}

    def execute(self, /, *args: Any, _ray_cache_refs: bool = False, **kwargs: Any) -> Any:
        """Submits this node's call and all that it depends on. Returns at once, with what its `.remote` returns.

        The arguments are the value of the graph's `InputNode`. Raises ValueError if it has two of those, LookupError
        or AttributeError for a missing input, and the errors of `.remote`.
        """
        results = _run(self._ordered(), DAGInputData(*args, **kwargs))
        if _ray_cache_refs:
            self._last = {node.get_stable_uuid(): result for node, result in results.items()}
        return results[self]

    def experimental_compile(self, *args: Any, **options: Any) -> CompiledDAG:
        """Ray's compiled graph, with the same results. It runs as plain calls, so Ray's options change nothing."""
        return CompiledDAG(self._ordered())

    def with_tensor_transport(self, *args: Any, **options: Any) -> Self:
        """Changes nothing: tensors travel through the object store."""
        return self

    def get_args(self) -> tuple[Any, ...]:
        """The positional arguments of `bind`."""
        return self._args

    def get_kwargs(self) -> dict[str, Any]:
        """The keyword arguments of `bind`."""
        return dict(self._kwargs)

    def get_options(self) -> dict[str, Any]:
        """The options of this node's task, actor or call."""
        return {}

    def get_stable_uuid(self) -> str:
        """An id of this node within this process."""
        return f"{id(self):x}"

    def get_object_refs_from_last_execute(self) -> dict[str, Any]:
        """The results of all nodes by `get_stable_uuid`, after `execute(_ray_cache_refs=True)`."""
        return self._last

    def clear_cache(self) -> None:
        """Drops the results that `execute(_ray_cache_refs=True)` has kept."""
        self._last = {}

    def _ordered(self) -> list[DAGNode]:
        """This node and all that it depends on, in the order of execution. Raises ValueError."""
        found: dict[DAGNode, None] = {self: None}
        ahead: list[DAGNode] = [self]
        while ahead:
            for node in ahead.pop()._needs:
                if node not in found:
                    found[node] = None
                    ahead.append(node)
        if sum(isinstance(node, InputNode) for node in found) > 1:
            raise UsageValueError("a graph has one InputNode: read several inputs from it, as input[0] or input.name")
        return sorted(found, key=lambda node: node._number)

    def _arguments(self, results: Results) -> tuple[list[Any], dict[str, Any]]:
        def resolved(place: int | str, value: Any) -> Any:
            if isinstance(value, DAGNode):
                return results[value]
            return self._templates[place].filled(results) if place in self._templates else value

        kwargs = {name: resolved(name, value) for name, value in self._kwargs.items()}
        return [resolved(index, value) for index, value in enumerate(self._args)], kwargs

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        """Returns the result of this node. `results` has those of the nodes that it needs."""
        raise NotImplementedError

    def __getattr__(self, name: str) -> Any:
        if name in ("remote", "bind"):
            raise AttributeError(f"{self!r} is bound already: call its execute(), or pass it to another bind()")
        raise AttributeError(f"{type(self).__name__} has no attribute {name!r}")


def _run(nodes: list[DAGNode], given: DAGInputData) -> Results:
    results: Results = {}
    # Inputs first, so that nothing is submitted if one is missing.
    for node in sorted(nodes, key=lambda node: not isinstance(node, _Input)):
        results[node] = node._submit(results, given)
    return results


class FunctionNode(DAGNode):
    """A task: `function.bind(...)`."""

    def __init__(self, function: RemoteFunction[Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self._function = function
        super().__init__(args, kwargs)

    def get_options(self) -> dict[str, Any]:
        return dict(self._function._options)

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        args, kwargs = self._arguments(results)
        return self._function.remote(*args, **kwargs)

    def __repr__(self) -> str:
        return f"FunctionNode({self._function.__name__})"


class ClassNode(DAGNode):
    """An actor: `Class.bind(...)`. Bind its calls with `node.method.bind(...)`; each follows those bound before it."""

    def __init__(self, cls: ActorClass[Any, ...], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self._class = cls
        self._methods = frozenset(ClassFacts(cls.__wrapped__).methods)
        self._last_call: tuple[DAGNode, ...] = ()
        super().__init__(args, kwargs)

    def get_options(self) -> dict[str, Any]:
        return dict(self._class._ftray_options)

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        args, kwargs = self._arguments(results)
        return self._class.remote(*args, **kwargs)

    def __getattr__(self, name: str) -> UnboundMethod:
        if name in vars(self).get("_methods", ()):
            return UnboundMethod(self, name, {})
        if name.startswith("_") or name in ("remote", "bind"):
            return super().__getattr__(name)  # type: ignore[no-any-return]
        raise AttributeError(f"actor {self._class.__name__} has no method {name!r}")

    def __repr__(self) -> str:
        return f"ClassNode({self._class.__name__})"


class UnboundMethod:
    """A method of a `ClassNode`."""

    def __init__(self, actor: ClassNode, name: str, options: dict[str, Any]) -> None:
        self._actor = actor
        self._name = name
        self._options = options

    def options(self, **options: Any) -> UnboundMethod:
        """Returns the method with other options. Raises TypeError or ValueError for an invalid option."""
        check_options(options, METHOD_OPTIONS, f"the method {self._name}")
        return UnboundMethod(self._actor, self._name, {**self._options, **options})

    def bind(self, /, *args: Any, **kwargs: Any) -> ClassMethodNode:
        actor = self._actor
        node = ClassMethodNode(actor, self._name, self._options, args, kwargs, actor, *actor._last_call)
        actor._last_call = (node,)
        return node

    @property
    def remote(self) -> NoReturn:
        raise AttributeError(f"{self._actor!r} is not an actor yet: use {self._name}.bind(...), and execute the graph")


class ClassMethodNode(DAGNode):
    """An actor call: `handle.method.bind(...)` or `class_node.method.bind(...)`."""

    def __init__(
        self,
        target: ClassNode | ActorMethod[..., Any],
        name: str,
        options: dict[str, Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *after: DAGNode,
    ) -> None:
        self._target = target
        self._name = name
        self._options = options
        super().__init__(args, kwargs, *after)

    def get_method_name(self) -> str:
        """The name of the method that this node calls."""
        return self._name

    def get_options(self) -> dict[str, Any]:
        return dict(self._options)

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        args, kwargs = self._arguments(results)
        method = self._target
        if isinstance(method, ClassNode):
            return getattr(results[method], self._name).options(**self._options).remote(*args, **kwargs)
        return method.remote(*args, **kwargs)

    def __repr__(self) -> str:
        return f"ClassMethodNode({self._name})"


def bind_method(
    method: ActorMethod[..., Any], name: str, num_returns: int, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """The node of a live actor's call, or a tuple with a node for each of several returns."""
    call = ClassMethodNode(method, name, {"num_returns": num_returns}, args, kwargs)
    return tuple(_ReturnNode((call, index)) for index in range(num_returns)) if num_returns > 1 else call


class _ReturnNode(DAGNode):
    def _submit(self, results: Results, given: DAGInputData) -> Any:
        call, index = self._args
        return results[call][index]


class MultiOutputNode(DAGNode):
    """A node whose result is the list of the results of several nodes. Raises ValueError unless given a list or
    tuple."""

    def __init__(self, args: Sequence[DAGNode]) -> None:
        if not isinstance(args, list | tuple):
            raise UsageValueError(f"MultiOutputNode takes a list of nodes, not {type(args).__name__}")
        super().__init__(args)

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        return self._arguments(results)[0]

    def __repr__(self) -> str:
        return f"MultiOutputNode({len(self._args)} outputs)"


class DAGInputData:
    """The arguments of `execute`, by position or name: the value of an `InputNode` unless there is exactly one."""

    def __init__(self, /, *args: Any, **kwargs: Any) -> None:
        self._args = args
        self._kwargs = kwargs

    def __getitem__(self, key: int | str) -> Any:
        return self._args[key] if isinstance(key, int) else self._kwargs[key]


class _Input(DAGNode):
    """An input, whose attributes and items are inputs too."""

    def __getattr__(self, name: str) -> InputAttributeNode:
        if name.startswith("_"):
            raise AttributeError(name)
        return InputAttributeNode(self, name, attribute=True)

    def __getitem__(self, key: int | str) -> InputAttributeNode:
        return InputAttributeNode(self, key, attribute=False)

    def __iter__(self) -> NoReturn:
        raise UsageTypeError("the input of a graph has no length yet: take its items by index, as input[0]")


class InputNode(_Input):
    """What is passed to `execute`. With several arguments, `node[0]` is the first, and `node.x` the keyword `x`. With a
    single one, they are its item and attribute. `input_type` only documents the type."""

    def __init__(self, *args: Any, input_type: Any = None, **kwargs: Any) -> None:
        if args or kwargs:
            raise UsageValueError("InputNode takes no values: pass them to execute()")
        super().__init__()

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        return given._args[0] if len(given._args) == 1 and not given._kwargs else given

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def __repr__(self) -> str:
        return "input"


class InputAttributeNode(_Input):
    """An item or attribute of an input."""

    def __init__(self, whole: _Input, key: int | str, *, attribute: bool) -> None:
        self._key = key
        self._attribute = attribute
        super().__init__((whole,))

    def _submit(self, results: Results, given: DAGInputData) -> Any:
        whole = results[self._args[0]]
        if self._attribute and not isinstance(whole, DAGInputData):
            return getattr(whole, str(self._key))
        try:
            return whole[self._key]
        except (LookupError, TypeError) as error:
            error.add_note(f"the graph reads {self!r}, which is not among the arguments of execute()")
            raise

    def __repr__(self) -> str:
        return f"{self._args[0]!r}" + (f".{self._key}" if self._attribute else f"[{self._key!r}]")


class CompiledDAGRef(ObjectRef[Any]):
    """The reference to a result of a compiled graph."""

    __slots__ = ()

    def get(self, timeout: float | None = None) -> Any:
        """Returns the value, as `ftray.get` does. A `timeout` of None or -1 sets no limit."""
        check_current(self)
        self._objects.runtime.check_entry()
        return self._objects.get((self,), None if timeout == -1 else timeout)[0]


def _give_get_method(result: Any) -> None:
    """Changes the class of references in place, because a second instance would have to be counted."""
    if type(result) is ObjectRef:
        result.__class__ = CompiledDAGRef
    elif type(result) is list:
        for each in result:
            _give_get_method(each)


class CompiledDAG:
    """A graph with the methods of Ray's compiled graphs."""

    def __init__(self, nodes: list[DAGNode]) -> None:
        self._nodes = nodes

    def execute(self, /, *args: Any, **kwargs: Any) -> Any:
        """Executes the graph, as `DAGNode.execute` does. Raises ValueError after `teardown`."""
        if not self._nodes:
            raise UsageValueError("this graph has been torn down: call experimental_compile() again")
        results = _run(self._nodes, DAGInputData(*args, **kwargs))
        for node, result in results.items():
            if isinstance(node, FunctionNode | ClassMethodNode):
                _give_get_method(result)
        return results[self._nodes[-1]]

    async def execute_async(self, /, *args: Any, **kwargs: Any) -> Any:
        """Executes the graph, as `execute` does. Await the returned references for their values."""
        return self.execute(*args, **kwargs)

    def teardown(self, kill_actors: bool = False) -> None:
        """Releases the graph. `kill_actors` also kills the actors whose handles it calls."""
        nodes, self._nodes = self._nodes, []
        for node in nodes if kill_actors else ():
            if isinstance(node, ClassMethodNode) and not isinstance(node._target, ClassNode):
                node._target._handle._ftray_kill(no_restart=True)


_KEPT = (DAGNode, ObjectRef, Of, Runs, type, FunctionType, ModuleType)
"""References and actor handles (`Of`) would be pinned by pickling, and code (also `Runs`) would be copied."""


class _Template:
    """A value with nodes anywhere inside: its pickle, which refers to them by index."""

    def __init__(self, value: Any) -> None:
        file = io.BytesIO()
        self._buffers: list[Any] = []
        pickler = _Splitter(file, self._buffers.append)
        self._kept: list[Any] = []
        pickler.kept = self._kept
        try:
            pickler.dump(value)
        except Exception:  # `remote` will name the part that cannot be pickled
            self._kept.clear()
        self.nodes: list[DAGNode] = [each for each in self._kept if isinstance(each, DAGNode)]
        self._data = file.getvalue() if self.nodes else b""

    def filled(self, results: Results) -> Any:
        """A copy of the value, with the results of its nodes."""
        unpickler = _Joiner(io.BytesIO(self._data), buffers=self._buffers)
        unpickler.kept = [results[each] if isinstance(each, DAGNode) else each for each in self._kept]
        return unpickler.load()


class _Splitter(Pickler):
    kept: list[Any]

    def persistent_id(self, obj: Any) -> int | None:
        if type(obj) in _SCALARS or not isinstance(obj, _KEPT):
            return None
        self.kept.append(obj)
        return len(self.kept) - 1


class _Joiner(pickle.Unpickler):
    kept: list[Any]

    def persistent_load(self, pid: int) -> Any:
        return self.kept[pid]
