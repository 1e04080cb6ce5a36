"""The base classes of typed queries, which tools send to nodes, and nodes to their drivers and workers.

Role: pure. A query is declared once, as a struct: `what` is its name on the wire, its fields are its arguments, and the
type argument of its base class is its answer. Callers send an instance, and handlers are registered for the class, so
mypy checks both sides. `node_queries.py`, `head_queries.py` and `process_queries.py` have most declarations.

Rules
- Arguments travel by name, and one that has its default is not sent.
- Arguments are validated where they arrive. An answer that is a `TypedDict` is not.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from types import get_original_bases
from typing import Annotated, Any, ClassVar, Protocol, Self, cast, get_args

import msgspec

from ftray.base.wire.messages import ToolQuery

ROWS_DEFAULT = 1_000
"""How many rows each process lists, unless a query gives a limit."""

Count = Annotated[int, msgspec.Meta(ge=0)]
Position = Annotated[int, msgspec.Meta(ge=0, le=1 << 59)]
HexId = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-fA-F]{2})*$")]


class TypedQuery[A](msgspec.Struct, omit_defaults=True):
    what: ClassVar[str]

    def wire_arguments(self) -> dict[str, Any]:
        arguments: dict[str, Any] = msgspec.to_builtins(self, builtin_types=(bytes,))
        return arguments

    @classmethod
    def parse(cls, arguments: Mapping[str, Any]) -> Self:
        """Validates arguments that have arrived. Raises ValueError."""
        try:
            return msgspec.convert(arguments, cls)
        except msgspec.ValidationError as error:
            raise ValueError(f"invalid arguments of {cls.what}: {error}") from None

    @classmethod
    def encode_answer(cls, answer: A) -> bytes:
        return msgspec.json.encode(answer)

    @classmethod
    def decode_answer(cls, payload: bytes) -> A:
        """Raises ValueError."""
        return cast(A, msgspec.json.decode(payload, type=dict[str, Any]))


class ProcessQuery[A](TypedQuery[A]):
    """A raylet's query to a driver or worker of its node. It travels as a `ClientQuery`, and gets a JSON object."""


class NodeQuery[A](TypedQuery[A]):
    """A query to a raylet or a head. It travels as a `ToolQuery`. By default its answer is plain data in JSON."""

    changes_node: ClassVar[bool] = False
    """Whether the query's handler changes the node's tables, so that an internal error in it must end the node."""

    @classmethod
    def encode_answer(cls, answer: A) -> bytes:
        return json.dumps(answer).encode()

    @classmethod
    def decode_answer(cls, payload: bytes) -> A:
        try:
            return cast(A, msgspec.json.decode(payload or b"null"))
        except msgspec.DecodeError:  # The slower decoder also reads infinite numbers and unpaired surrogates.
            return cast(A, json.loads(payload))


class NamedQuery(NodeQuery[Any]):
    """Any query to a node, given by its name on the wire and its arguments."""

    name: str
    arguments: dict[str, Any] = {}

    @property
    def what(self) -> str:  # type: ignore[override]
        return self.name

    def wire_arguments(self) -> dict[str, Any]:
        return self.arguments


class StructQuery[A](NodeQuery[A]):
    """A `NodeQuery` whose answer is built of structs, and validated by the caller."""

    uses_msgpack: ClassVar[bool] = False

    @classmethod
    def answer_type(cls) -> type[A]:
        """The class of the answer. A query overrides this to import a module that few processes need."""
        return cast(type[A], get_args(get_original_bases(cls)[-1])[0])

    @classmethod
    def encode_answer(cls, answer: A) -> bytes:
        return msgspec.msgpack.encode(answer) if cls.uses_msgpack else msgspec.json.encode(answer)

    @classmethod
    def decode_answer(cls, payload: bytes) -> A:
        if cls.uses_msgpack:
            return msgspec.msgpack.decode(payload, type=cls.answer_type())
        return msgspec.json.decode(payload, type=cls.answer_type())


class Declaration[Q, A](Protocol):
    """The class of a query, seen as the pair of the types that its handler takes and gives."""

    @property
    def what(self) -> str: ...
    def parse(self, arguments: Mapping[str, Any]) -> Q: ...
    def encode_answer(self, answer: A) -> bytes: ...


class Handlers:
    """The handlers of queries that are answered at once."""

    def __init__(self) -> None:
        self._handlers: dict[str, Callable[[Mapping[str, Any]], Any]] = {}

    def __contains__(self, what: str) -> bool:
        return what in self._handlers

    def register[Q, A](self, kind: Declaration[Q, A], handler: Callable[[Q], A]) -> None:
        self._handlers[kind.what] = lambda arguments: handler(kind.parse(arguments))

    def answer(self, what: str, arguments: Mapping[str, Any]) -> Any:
        """Raises ValueError for an unknown query or invalid arguments."""
        if what not in self._handlers:
            raise ValueError(f"unknown query {what!r}: use one of {', '.join(sorted(self._handlers))}")
        return self._handlers[what](arguments)


def tool_query(request: int, query: NodeQuery[Any]) -> ToolQuery:
    return ToolQuery(request, query.what, query.wire_arguments())
