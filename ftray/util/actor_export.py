"""The file of `ftray export-actor`: a pickle of an `ActorExport`, which `pickle.load` reads where ftray is installed.

Role: shell. The file has the state as the actor committed it, and nothing is unpickled until `state` or `calls` is
read. So exporting needs none of the program's code, and reading needs neither the actor's class nor a cluster.

Rule: the name of `ActorExport`, its module and the order of its fields are the file format.
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
from dataclasses import astuple, dataclass, field
from functools import cached_property, partial
from typing import Any

from ftray.base.origins import is_users_file
from ftray.base.serialization.codec import deserialize_args
from ftray.base.serialization.foreign_code import ClassUnpickler, is_foreign_class
from ftray.exceptions import FtrayError
from ftray.features.durable.log.records import DurableLog
from ftray.features.durable.pickling.actor_state import StateCodec, load_map


class StandIn:
    """Replaces an object whose class is missing or fails to load, and has its attributes.

    A state that is no dictionary is in `_state`, a constructor's arguments in `_args`, a container's items in `_items`.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> StandIn:
        self = super().__new__(cls)
        if args or kwargs:
            vars(self)["_args"] = (*args, kwargs) if kwargs else args
        return self

    def __setstate__(self, state: Any) -> None:
        has_slots = type(state) is tuple and len(state) == 2 and type(state[1]) is dict
        if has_slots and (state[0] is None or type(state[0]) is dict):
            state = {**(state[0] or {}), **state[1]}
        vars(self).update(state if type(state) is dict else {"_state": state})

    def extend(self, items: Any) -> None:
        vars(self).setdefault("_items", []).extend(items)

    def append(self, item: Any) -> None:
        self.extend([item])

    def __setitem__(self, key: Any, value: Any) -> None:
        vars(self).setdefault("_items", {})[key] = value

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"


def _stand_in(name: str) -> type[StandIn]:
    return type(name.rpartition(".")[2], (StandIn,), {})


@dataclass
class ActorExport:
    """The saved state of a durable actor."""

    actor_id: str
    name: str
    namespace: str
    class_name: str
    exported_s: float
    """Unix time."""
    entries: list[bytes] = field(repr=False)

    @cached_property
    def state(self) -> Any:
        """What the actor's `__getstate__` returned: by default a dictionary of its attributes.

        Its `__setstate__` does not run. References, actor handles, and objects of classes that do not load are
        `StandIn`s. With `checkpoint_every` this is the state before `calls`.
        """
        codec = StateCodec(_stand_in(self.class_name), 0)
        log = DurableLog.restore(self.entries)
        try:
            instance = codec.load(log.state, _reference, partial(_find, strict=False), log.entries.items)
        except Exception:
            instance = codec.load(log.state, _reference, partial(_find, strict=True), log.entries.items)
        return vars(instance).get("_state", vars(instance)) if isinstance(instance, StandIn) else instance

    @cached_property
    def calls(self) -> list[tuple[str, list[Any], dict[str, Any]]]:
        """The method, arguments and keyword arguments of each call since `state`, for an actor with
        `checkpoint_every`."""
        logged = DurableLog.restore(self.entries).calls
        return [(each.method, *deserialize_args(each.args, _reference)) for each in logged if not each.reads]

    def __reduce__(self) -> tuple[Any, ...]:
        return ActorExport, astuple(self)

    def write(self, path: str) -> int:
        """Creates the file, which only its owner may read, and returns its size. Raises FtrayError."""
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except OSError as error:
            raise FtrayError(f"cannot create {path}: {error.strerror}. Choose another name") from None
        try:
            with open(fd, "wb") as file:
                pickle.dump(self, file, 5)
                file.flush()
                os.fsync(fd)
                return file.tell()
        except OSError as error:
            with contextlib.suppress(OSError):
                os.unlink(path)
            raise FtrayError(f"cannot write {path}: {error.strerror}") from None


def _reference(object_id: bytes, *owner: Any) -> StandIn:
    return _stand_in("ObjectRef")(object_id.hex())


def _find(module: str, name: str, strict: bool) -> Any:
    """A global that a pickle names. `strict` also replaces the program's classes that have a `__setstate__`."""
    if module.startswith("ftray.") and name in ("_load_handle", "_load_method"):
        return lambda target, *facts: _stand_in("ActorHandle" if name == "_load_handle" else "ActorMethod")(target)
    if (module, name) == (load_map.__module__, load_map.__name__):
        return lambda key, copy: copy  # not the actor's own file, which may have changed since
    if (module, name) == ("builtins", "getattr"):
        return _attribute
    try:
        found = pickle.Unpickler(io.BytesIO()).find_class(module, name)
    except Exception:
        return _stand_in(name)
    return partial(_load_class, strict=strict) if found is pickle.loads else _checked(found, strict)


def _attribute(owner: Any, name: str) -> Any:
    """Some versions of Python, such as 3.11.2, pickle the member of an enum as an attribute of its class."""
    return owner(name) if isinstance(owner, type) and issubclass(owner, StandIn) else getattr(owner, name)


def _load_class(data: bytes, strict: bool) -> Any:
    """A class that was pickled by value."""
    try:
        return _checked(ClassUnpickler(io.BytesIO(data)).load(), strict)
    except Exception:
        return _stand_in("UnknownClass")


def _checked(found: Any, strict: bool) -> Any:
    if is_foreign_class(found):
        return _stand_in(found.__name__)
    code = getattr(getattr(found, "__setstate__", None), "__code__", None)
    if not strict or not isinstance(found, type) or code is None:
        return found
    return _stand_in(found.__name__) if is_users_file(code.co_filename) else found
