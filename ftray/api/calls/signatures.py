"""Checks arguments against a signature in the caller, rather than in the worker.

Role: pure. Most calls pass the right number of positional arguments only, which costs two comparisons. Other calls are
bound as Python would bind them, to get its error message, once per argument count and set of names.

Rules: the callable's real signature decides, not a wrapped or declared one, because a decorator may add arguments. If
the signature is unknown, as for some C functions, every call passes.

Signatures of actor methods are sent as text in stub-file style (`(a, b=..., *, key)`). Defaults and annotations can be
arbitrary objects, and the caller needs neither.
"""

from __future__ import annotations

import functools
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter, Signature
from types import FunctionType
from typing import Any


def signature_of(function: Callable[..., Any]) -> Signature | None:
    """Returns the real signature of a function or a class's constructor, or None if it is unknown."""
    try:
        if getattr(function, "__signature__", None) is not None:
            if isinstance(function, type):
                return signature_of(functools.partial(function.__init__, None))  # type: ignore[misc]
            if isinstance(function, FunctionType):
                function = _without_overrides(function)
        # Annotations may use names that only type checkers import.
        return inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)
    except ValueError, TypeError:
        return None


def _without_overrides(function: FunctionType) -> FunctionType:
    """Returns a copy of the function without the attributes that can override its signature."""
    same = FunctionType(
        function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
    )
    same.__kwdefaults__ = function.__kwdefaults__
    if function.__annotate__ is not None:
        same.__annotate__ = function.__annotate__
    else:
        same.__annotations__ = function.__annotations__
    return same


class _Default:
    """Placeholder for a default value that was not sent."""

    def __repr__(self) -> str:
        return "..."


_DEFAULT = _Default()


def text_of(signature: Signature | None, *, bound: bool = False) -> str:
    """Encodes a signature as text; empty if it is unknown. `bound` omits the first parameter, the instance."""
    if signature is None:
        return ""
    parameters = list(signature.parameters.values())
    if bound:
        if not parameters or parameters[0].kind in (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD):
            return ""  # it has no `self` parameter: Python's own error reports that on any call
        if parameters[0].kind is not Parameter.VAR_POSITIONAL:
            del parameters[0]
    parts = []
    before: Any = None
    for parameter in parameters:
        kind = parameter.kind
        if before is Parameter.POSITIONAL_ONLY and kind is not before:
            parts.append("/")
        if kind is Parameter.KEYWORD_ONLY and before not in (kind, Parameter.VAR_POSITIONAL):
            parts.append("*")
        parts.append(_STARS.get(kind, "") + parameter.name + ("=..." if parameter.default is not _EMPTY else ""))
        before = kind
    if before is Parameter.POSITIONAL_ONLY:
        parts.append("/")
    return f"({', '.join(parts)})"


_EMPTY = Parameter.empty
_STARS: dict[Any, str] = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**"}


def _signature_from(text: str) -> Signature:
    """Parses the result of `text_of`. Raises ValueError if it is malformed."""
    if text[:1] != "(" or text[-1] != ")":
        raise ValueError(text)
    parameters: list[Parameter] = []
    kind: Any = Parameter.POSITIONAL_OR_KEYWORD
    for part in text[1:-1].split(", ") if len(text) > 2 else ():
        name, has_default, _ = part.partition("=")
        if part == "/":
            parameters = [each.replace(kind=Parameter.POSITIONAL_ONLY) for each in parameters]
        elif part == "*":
            kind = Parameter.KEYWORD_ONLY
        elif name.startswith("**"):
            parameters.append(Parameter(name[2:], Parameter.VAR_KEYWORD))
        elif name.startswith("*"):
            parameters.append(Parameter(name[1:], Parameter.VAR_POSITIONAL))
            kind = Parameter.KEYWORD_ONLY
        else:
            parameters.append(Parameter(name, kind, default=_DEFAULT if has_default else Parameter.empty))
    return Signature(parameters)


SHAPES_MAX = 64
"""Limits the cached call shapes: a function with `**kwargs` can be called in arbitrarily many ways."""


class Arity:
    """The range of positional argument counts that is always valid, and a full check for other calls."""

    __slots__ = ("_fitting", "high", "low", "signature")

    def __init__(self, signature: Signature | None) -> None:
        self.signature = signature
        self._fitting: set[tuple[Any, ...]] = set()
        """Call shapes already validated: the positional count, then the keyword names."""
        self.low = 0
        self.high = sys.maxsize
        if signature is None:
            return
        low = high = 0
        for parameter in signature.parameters.values():
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                high += 1
                low += parameter.default is parameter.empty
            elif parameter.kind is parameter.VAR_POSITIONAL:
                high = sys.maxsize
            elif parameter.kind is parameter.KEYWORD_ONLY and parameter.default is parameter.empty:
                # no count is always valid: bind each call
                self.low = 1
                self.high = 0
                return
        self.low = low
        self.high = high

    def check(self, what: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raises TypeError that gives the callee (`what`), its signature, and the mismatch."""
        shape = (len(args), *kwargs)
        if shape in self._fitting or self.signature is None:
            return
        try:
            self.signature.bind(*args, **kwargs)
        except TypeError as error:
            takes = self.signature.replace(return_annotation=Signature.empty)
            raise TypeError(f"{what}{takes}: {error}") from None
        if len(self._fitting) < SHAPES_MAX:
            self._fitting.add(shape)


@functools.lru_cache(maxsize=4096)
def arity_from(text: str) -> Arity:
    """Decodes the result of `text_of` in the caller. Malformed text lets every call pass."""
    try:
        return Arity(_signature_from(text) if text else None)
    except ValueError:
        return Arity(None)
