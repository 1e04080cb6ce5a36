"""Lets a program catch a pickling error by its original type, since Ray raises such errors unchanged."""

from __future__ import annotations

from typing import Any

from ftray.exceptions import SerializationError, solid_base

KEPT_PLAIN = (StopIteration, StopAsyncIteration, OSError)
"""The first two would end a loop silently. ftray would take an OSError for a failure of its own disk or socket."""


def keep_original_types(codec: Any) -> None:
    own = codec.explain

    def explain(parts: Any, error: Exception, attempt: Any) -> SerializationError:
        explained = own(parts, error, attempt)
        return _also_of_type(type(error), str(explained), {**vars(error), **vars(explained)})

    codec.explain = explain


def _also_of_type(original: type[Exception], message: str, fields: dict[str, Any]) -> SerializationError:
    """Returns a SerializationError that is an instance of `original` too, if the two types can be combined."""
    plain = SerializationError(message, fields["path"])
    if isinstance(plain, original) or issubclass(original, KEPT_PLAIN):
        return plain
    builtin = next(base for base in original.__mro__ if base.__module__ == "builtins")

    def reduce(error: SerializationError) -> tuple[Any, ...]:
        """Keeps only the built-in type, since the reader may lack the module of the original one."""
        return _also_of_type, (builtin, str(error), {"path": plain.path})

    namespace = {"__module__": SerializationError.__module__, "__reduce__": reduce, "__str__": BaseException.__str__}
    try:
        both = type(SerializationError.__name__, (SerializationError, original), namespace)
        layout: Any = solid_base(both.__base__ or both)
        error: SerializationError = layout.__new__(both)
        error.args = (message,)
    except Exception:  # The user's type refuses subclasses or changes.
        return plain
    vars(error).update(fields)
    return error
