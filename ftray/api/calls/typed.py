"""Static types for the arguments and results of `.remote`.

Role: types only. At run time only the placeholders at the end of the module exist.

Python's types cannot express "this function's parameters, each of which may also be a reference", so `RemoteCall` has
overloads. The first is the function's own signature, with its names. The others allow references and check the types of
positional arguments. Rule: no correct program is flagged. A type cannot test for a reference among the keywords, so
those overloads accept any keywords; mypy with `ftray.mypy`, and `remote` itself, catch errors there.

Type checkers treat a decorated class differently. mypy keeps the original class and knows `remote` only through
`ftray.mypy`. pyright uses the decorator's return type, also in annotations, but not inside the class. The union of
`RemoteClass` and `Any` makes `ActorHandle[Class]` mean the same everywhere.

Rejected: one class per parameter count, as in Ray (no keywords or defaults); references that derive from `Any` and so
match any parameter (a forgotten `get` would go unreported).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterable,
        AsyncIterator,
        Callable,
        Coroutine,
        Generator,
        Iterable,
        Iterator,
    )
    from types import CoroutineType
    from typing import Concatenate, Generic, Literal, ParamSpec, Protocol, TypeVar, overload

    from ftray.api.actor import ActorClass
    from ftray.api.actor_handles import ActorHandle
    from ftray.api.generators import ObjectRefGenerator
    from ftray.api.task_function import RemoteFunction
    from ftray.owner.shell.objects.refs import ObjectRef

    P = ParamSpec("P", default=...)
    R = TypeVar("R", default=Any)
    T = TypeVar("T", default=Any)
    R_co = TypeVar("R_co", covariant=True, default=Any)
    T_co = TypeVar("T_co", covariant=True, default=Any)
    F = TypeVar("F", default=Any)
    A = TypeVar("A")
    B = TypeVar("B")
    C = TypeVar("C")
    D = TypeVar("D")

    class _HasCode(Protocol):
        @property
        def __code__(self) -> Any: ...

    Plain = TypeVar("Plain", bound=_HasCode)
    """A Python function. With `Callable[P, R]`, pyright would infer an unannotated function's result while applying the
    decorator, and a recursive function would have no `remote` in its body."""

    # --- arguments ---------------------------------------------------------------------------------------------------

    class _Takes(Protocol[T_co]):
        """An object with the call signature T."""

        @property
        def _takes(self) -> T_co: ...

    class RemoteCall(Generic[P, R_co]):
        """Calls a function with parameters P on the cluster and returns immediately. Any argument may be a
        reference."""

        @property
        def _takes(self) -> Callable[P, Any]: ...

        @overload
        def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
        @overload
        def __call__(self, /, **kwargs: Any) -> R_co: ...
        @overload
        def __call__(
            self: _Takes[Callable[Concatenate[A, ...], Any]], a: A | ObjectRef[A], /, **kwargs: Any
        ) -> R_co: ...
        @overload
        def __call__(
            self: _Takes[Callable[Concatenate[A, B, ...], Any]],
            a: A | ObjectRef[A],
            b: B | ObjectRef[B],
            /,
            **kwargs: Any,
        ) -> R_co: ...
        @overload
        def __call__(
            self: _Takes[Callable[Concatenate[A, B, C, ...], Any]],
            a: A | ObjectRef[A],
            b: B | ObjectRef[B],
            c: C | ObjectRef[C],
            /,
            **kwargs: Any,
        ) -> R_co: ...
        @overload
        def __call__(
            self: _Takes[Callable[Concatenate[A, B, C, D, ...], Any]],
            a: A | ObjectRef[A],
            b: B | ObjectRef[B],
            c: C | ObjectRef[C],
            d: D | ObjectRef[D],
            /,
            *args: Any,
            **kwargs: Any,
        ) -> R_co: ...
        def __call__(self, /, *args: Any, **kwargs: Any) -> Any: ...

    # --- references --------------------------------------------------------------------------------------------------

    class Untyped:
        """A type without values, which only an argument of type Any matches. As the first overload of `get` it makes
        the result Any; pyright would otherwise infer Unknown, which its strict mode reports."""

    class Exactly(Protocol[R]):
        """A reference to exactly R, not a subtype. It distinguishes a list of one reference type from a mixed list,
        whose values are `list[Any]`, so that `number, text = get([ref, other])` type-checks."""

        @property
        def _exactly(self) -> list[R]: ...

    class Calls(Protocol[R_co]):
        """An object whose `remote` returns one reference."""

        @property
        def remote(self) -> Callable[..., ObjectRef[R_co]]: ...

    # --- results -----------------------------------------------------------------------------------------------------

    class Gives(Generic[R]):
        """A result type with which a function declares that `.remote` returns R."""

    References = Gives[list[ObjectRef[Any]]]
    Several = Literal[2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]
    """Values of `num_returns` known to give a list. A non-literal number may be 1, which gives no list."""

    class Of(Generic[T_co]):
        """Base for objects tied to a class T."""

    class Runs(Generic[F]):
        """Base for objects whose `remote` runs an F."""

    class Method(Runs[Callable[P, R]], Generic[P, R]):
        """Base for actor methods."""

    class Makes(Runs[Callable[P, Gives[ActorHandle[T]]]], Generic[T, P]):
        """Base for actor classes of T, whose constructor takes the parameters P."""

    class Remote:
        """The `remote` attribute of a `Runs[F]`. F's return type is matched exactly: a list is iterable, but is not a
        generator."""

        @overload
        def __get__(self, instance: Runs[Callable[P, Gives[R]]], owner: Any = None) -> RemoteCall[P, R]: ...
        @overload
        def __get__(
            self, instance: Runs[Callable[P, Iterator[T]]] | Runs[Callable[P, AsyncIterator[T]]], owner: Any = None
        ) -> RemoteCall[P, ObjectRefGenerator[T]]: ...
        @overload
        def __get__(
            self,
            instance: Runs[Callable[P, Generator[T, Any, Any]]] | Runs[Callable[P, AsyncGenerator[T, Any]]],
            owner: Any = None,
        ) -> RemoteCall[P, ObjectRefGenerator[T]]: ...
        @overload
        def __get__(
            self, instance: Runs[Callable[P, Iterable[Any]]] | Runs[Callable[P, AsyncIterable[Any]]], owner: Any = None
        ) -> RemoteCall[P, Any]: ...
        @overload
        def __get__(
            self,
            instance: Runs[Callable[P, Coroutine[Any, Any, R]]] | Runs[Callable[P, CoroutineType[Any, Any, R]]],
            owner: Any = None,
        ) -> RemoteCall[P, ObjectRef[R]]: ...
        @overload
        def __get__(self, instance: Runs[Callable[P, R]], owner: Any = None) -> RemoteCall[P, ObjectRef[R]]: ...
        @overload
        def __get__(self, instance: Runs[Any], owner: Any = None) -> RemoteCall[..., Any]: ...
        def __get__(self, instance: Any, owner: Any = None) -> Any: ...

    def remote_attribute(function: Callable[..., Any]) -> Remote:
        """Types a method as the `Remote` attribute."""

    # --- the decorator -----------------------------------------------------------------------------------------------

    class ClassOf(Protocol[P, T_co]):
        """For mypy, a class whose constructor takes the parameters P. In pyright no class matches."""

        @property
        def __mro__(self) -> tuple[type, ...]: ...
        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T_co: ...

    class _Constructor(Generic[T]):
        """`remote` of a class T."""

        @property
        def _takes(self) -> type[T]: ...
        def __get__(
            self: _Takes[Callable[P, R]], instance: Any, owner: Any = None
        ) -> RemoteCall[P, ActorHandle[R]]: ...

    class RemoteClass(ActorClass[T, ...], type, Any):  # type: ignore[misc]
        """A decorated class, for pyright."""

        remote: _Constructor[T]

        def options(self, **options: Any) -> RemoteClass[T]: ...

    class Decorator:
        """The result of `remote(option=value)`."""

        @overload
        def __call__(self, function: Plain, /) -> RemoteFunction[Plain]: ...
        @overload
        def __call__(self, cls: ClassOf[P, T], /) -> ActorClass[T, P]: ...  # type: ignore[overload-overlap]
        @overload
        def __call__(self, cls: type[T], /) -> RemoteClass[T] | Any: ...
        @overload
        def __call__(self, function: Callable[P, R], /) -> RemoteFunction[Callable[P, R]]: ...
        def __call__(self, target: Any, /) -> Any: ...

else:
    from types import GenericAlias

    F = P = R = T = T_co = None

    class Runs:
        """Replaces `typing.Generic`, whose attributes would shadow those of remote classes."""

        __slots__ = ()

        def __class_getitem__(cls, of):
            return cls if cls is Runs else GenericAlias(cls, of)

    Of = Method = Makes = Runs

    def remote_attribute(function):
        return function
