"""Serialises exceptions so that every failure arrives as something that can be raised.

Role: packs a task's exception (`task_error_payload`) or a runtime error (`error_payload`), and loads either
(`load_task_error`). A payload is a pickle of plain data: text, plus separately pickled exceptions, so that an
unreadable one does not affect the rest.

Rules:
- Nothing here raises, even if the user exception's `__str__`, `__reduce__` or class fails, it is not an Exception, or
  the reader lacks its module. An exception that cannot be sent becomes an `UnserializableException` with its type name,
  text and traceback.
- The chain (`__cause__`, else `__context__`) is kept up to `CHAIN_MAX` links; pickle alone would drop it. It stops at a
  `TaskError`, whose traceback text has the rest.
- Tracebacks omit ftray's frames, unless there are no others (the fault is then ftray's). They also omit the frames of
  the event loop that calls user code. With `FULL_VARIABLE` they omit nothing.
- If the worker lacks a frame's file, such as a script on another machine, the reader adds the source line.
- An error names the task that it came from, also after other tasks have passed it on. The task's owner adds that.
- References inside exceptions are pickled out of band, so their objects stay until their owner exits.

Rejected: pickling the exception as a whole (one unpicklable attribute in one link loses everything).
"""

from __future__ import annotations

import contextlib
import linecache
import os
import pickle
import re
from collections.abc import Callable
from itertools import takewhile
from traceback import FrameSummary, TracebackException
from typing import Any, cast

from ftray.base.origins import FTRAY_FOLDER
from ftray.base.serialization.codec import deserialize, dump_inband, loading_refs
from ftray.base.serialization.package_versions import describe_differences
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import FtrayError, TaskError, UnserializableException

CHAIN_MAX = 16
PICKLED_BYTES_MAX = 16 << 20
"""A larger exception is replaced by a placeholder, because errors are sent inline."""
TRACEBACK_CHARS_MAX = 100_000
FULL_VARIABLE = "FTRAY_FULL_TRACEBACKS"

_TASK = "task"
_OTHER = "other"
_ORIGIN = "_ftray_task_id"
_PAYLOAD_FIELDS = 6
"""The id of the task that the error came from may follow these."""
_ARGUMENT_FAILED = "It did not run, because one of its arguments failed:\n{}: {}\n"
_LOOPS = r".*/(asyncio|trio)/\w+\.py"
_BARE_FRAME = r'(?m)^([ |]+)File "([^<"][^"]*)", line (\d+), in .*\n(?!\1  )'
"""A frame of a traceback without its line of source."""

Link = tuple[str, bytes | None, str, str, str]
"""Relation to the previous link ("cause" or "context"), pickled exception, type name, text, why pickling failed."""


def task_error_payload(exc: BaseException, function_name: str, pid: int, node_id: bytes | str) -> bytes:
    """Packs a task's exception and traceback. `node_id` is bytes or hex. Never raises."""
    node = node_id if isinstance(node_id, str) else node_id.hex()
    return pickle.dumps((_TASK, function_name, remote_traceback(exc), pid, node, _chain(exc)), 5)


def readable(exc: BaseException) -> BaseException:
    """The exception, or a stand-in if reading its standard attributes raises. Even `isinstance` would raise then."""
    try:
        _ = exc.__class__, exc.__cause__, exc.__context__, exc.__suppress_context__, exc.__traceback__
    except Exception as error:
        why = f"reading its attributes failed with {_type_name(error)}: {_text_of(error)}"
        stand_in = UnserializableException(_type_name(exc), _text_of(exc), "", why)
        return stand_in.with_traceback(object.__getattribute__(exc, "__traceback__"))
    return exc


def error_payload(exc: BaseException) -> bytes:
    """Packs a runtime error (a death, a cancellation), to be raised unchanged. Never raises."""
    return pickle.dumps((_OTHER, "", "", 0, "", _chain(exc)), 5)


def argument_error(error: object, function_name: str) -> object:
    """The error of a call whose argument has failed with `error`, an exception or a payload, in the same form.

    It is always a `TaskError`, which tells it from the call's own crash or cancellation, and also of the original type.
    """
    if isinstance(error, TaskError):
        return error
    if isinstance(error, BaseException):
        text = _ARGUMENT_FAILED.format(_type_name(error), _text_of(error))
        return TaskError(function_name, text, error, 0, getattr(error, "node_id", "")).as_instance_of_cause()
    try:
        kind, _, _, _, _, chain, *origin = pickle.loads(error)  # type: ignore[arg-type]
        if kind == _TASK or "TaskError" in chain[0][2]:
            return error
        return pickle.dumps((_TASK, function_name, _ARGUMENT_FAILED.format(*chain[0][2:4]), 0, "", chain, *origin), 5)
    except Exception:
        return error  # damaged, which its reader reports


def with_remark(error: object, remark: str) -> object:
    """Appends a line to the text of one of ftray's exceptions, or to the traceback in a payload."""
    if isinstance(error, BaseException):
        error.args = (f"{error}\n{remark}",)
        return error
    try:
        kind, function_name, text, *rest = pickle.loads(error)  # type: ignore[arg-type]
        return pickle.dumps((kind, function_name, f"{text.rstrip()}\n{remark}\n", *rest), 5)
    except Exception:
        return error  # damaged, which its reader reports


def with_origin[E](error: E, task_id: str) -> E:
    """Notes the task that one of ftray's exceptions, or a payload, came from, unless it already names one."""
    if isinstance(error, FtrayError) and task_id:
        TaskError._fields(error).setdefault(_ORIGIN, task_id)
    elif isinstance(error, bytes):
        with contextlib.suppress(Exception):  # damaged, which its reader reports
            if len(fields := pickle.loads(error)) == _PAYLOAD_FIELDS:
                return cast(E, pickle.dumps((*fields, task_id), 5))
    return error


def origin_of(error: object) -> str:
    """The id of the task that an exception or a payload came from, or else that of its nearest cause with one. Empty if
    it came from none. Never raises."""
    if isinstance(error, BaseException):
        return _guarded(lambda: _first_origin(error))
    return _guarded(lambda: pickle.loads(error)[_PAYLOAD_FIELDS])  # type: ignore[arg-type]


def _first_origin(error: BaseException | None) -> str:
    """A task that only passes an error on has it as the direct cause of its own."""
    found = ""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        task_id: str = TaskError._fields(error).get(_ORIGIN, "")
        if found and not task_id:
            break
        found = task_id
        error = error.__cause__
    return found


def load_task_error(payload: bytes | bytearray | memoryview) -> BaseException:
    """The exception for a payload of either kind. Raises only what a signal handler raises meanwhile.

    A task's error is a `TaskError` that is also an instance of the user's type. If the user's exception cannot be
    rebuilt here, it is a plain `TaskError` whose `cause` is an `UnserializableException`.
    """
    try:
        kind, function_name, text, pid, node, chain, *origin = pickle.loads(payload)
        text = re.sub(_BARE_FRAME, _with_line, text)
        cause = _load_chain(chain, text)
        if kind == _TASK:
            if isinstance(cause, UnserializableException) and (differences := describe_differences(chain[0][1] or b"")):
                text += f"{cause.type_name} could not be unpickled. {differences}\n"
            cause = TaskError(function_name, text, cause, pid, node).as_instance_of_cause()
        return with_origin(cause, "".join(origin))
    except Exception as error:
        if raised_by_handler(error):
            raise
        return UnserializableException(why=f"its {len(payload)} bytes are damaged: {_text_of(error)}")


def remote_traceback(exc: BaseException) -> str:
    """The traceback as text, without frames of ftray, the chain included. Never raises."""
    return _guarded(lambda: _format(exc)) or f"{_type_name(exc)}: {_text_of(exc)}\n"


def wants_full_tracebacks() -> bool:
    return os.environ.get(FULL_VARIABLE, "").strip().lower() not in ("", "0", "false", "no", "off")


def capture(exc: BaseException) -> TracebackException:
    """The traceback of an exception and its chain, without the frames that users need not see."""
    captured = TracebackException(type(exc), exc, exc.__traceback__, compact=True)
    if any(not _is_own(frame) for frame in captured.stack) and not wants_full_tracebacks():
        _drop_own_frames(captured, exc, set())
    return captured


def describe_error(error: object) -> tuple[str, str, str]:
    """The type name, message and traceback of an exception, or of a payload, whose exception stays pickled. A task's
    error is named after the exception that the task raised. Never raises."""
    if isinstance(error, BaseException):
        cause = error
        while isinstance(cause, TaskError) and isinstance(cause.cause, BaseException):
            cause = cause.cause
        return _type_name(cause), _text_of(cause), remote_traceback(error) if error.__traceback__ else ""
    try:
        _, _, text, _, _, chain, *_ = pickle.loads(error)  # type: ignore[arg-type]
        return chain[0][2], chain[0][3], text
    except Exception:
        return "Exception", "its error could not be read", ""


# --- packing --------------------------------------------------------------------------------------------------------


def _chain(exc: BaseException) -> list[Link]:
    links: list[Link] = []
    seen: set[int] = set()
    relation = ""
    link: BaseException | None = exc
    while link is not None and id(link) not in seen and len(links) < CHAIN_MAX:
        seen.add(id(link))
        link = readable(link)
        data, why = _pickled(link)
        links.append((relation, data, _type_name(link), _text_of(link), why))
        if isinstance(link, TaskError):
            break
        if link.__cause__ is not None:
            relation = "cause"
            link = link.__cause__
        else:
            relation = "context"
            link = None if link.__suppress_context__ else link.__context__
    return links


def _pickled(exc: BaseException) -> tuple[bytes | None, str]:
    try:
        data = dump_inband(exc)
    except BaseException as error:
        return None, f"pickling it failed with {_type_name(error)}: {_text_of(error)}"
    if len(data) > PICKLED_BYTES_MAX:
        return None, f"it has {len(data)} bytes, the limit is {PICKLED_BYTES_MAX}"
    return data, ""


def _format(exc: BaseException) -> str:
    text = "".join(capture(exc).format())
    if len(text) > TRACEBACK_CHARS_MAX:
        half = TRACEBACK_CHARS_MAX // 2
        text = f"{text[:half]}\n[{len(text) - 2 * half} characters left out]\n{text[-half:]}"
    return text


def _is_own(frame: FrameSummary) -> bool:
    return frame.filename.startswith(FTRAY_FOLDER)


def _drop_own_frames(captured: TracebackException, exc: BaseException, seen: set[int]) -> None:
    if id(exc) in seen or len(seen) > 100:
        return
    seen.add(id(exc))
    before = list(takewhile(lambda frame: _is_own(frame) or re.match(_LOOPS, frame.filename), captured.stack))
    while before and not _is_own(before[-1]):
        before.pop()  # the user's own event loop
    captured.stack[:] = [frame for frame in captured.stack[len(before) :] if not _is_own(frame)]
    if isinstance(exc, TaskError):
        captured.__cause__ = captured.__context__ = None  # its text has the full remote traceback
        return
    for below, inner in ((captured.__cause__, exc.__cause__), (captured.__context__, exc.__context__)):
        if below is not None and inner is not None:
            _drop_own_frames(below, inner, seen)
    for below, inner in zip(captured.exceptions or (), getattr(exc, "exceptions", ())):
        _drop_own_frames(below, inner, seen)


# --- loading --------------------------------------------------------------------------------------------------------


def _with_line(frame: re.Match[str]) -> str:
    line = linecache.getline(frame[2], int(frame[3])).strip()
    return f"{frame[0]}{frame[1]}  {line}\n" if line else frame[0]


def _load_chain(links: list[Link], text: str) -> BaseException:
    first = previous = _load_link(links[0], text)
    for link in links[1:]:
        loaded = _load_link(link, "")
        BaseException.__setattr__(previous, "__cause__" if link[0] == "cause" else "__context__", loaded)
        previous = loaded
    return first


def _load_link(link: Link, text: str) -> BaseException:
    _, data, type_name, message, why = link
    if data is not None:
        try:
            with loading_refs(None):  # they were pickled out of band, regardless of any enclosing load
                exc = deserialize(data)
            if isinstance(exc, BaseException):
                return exc
            why = f"its __reduce__ returned a {type(exc).__name__}"
        except BaseException as error:  # also SystemExit, from a module that is imported for it
            if raised_by_handler(error):
                raise
            inner = error.__cause__ or error
            why = f"rebuilding it failed with {_type_name(inner)}: {_text_of(inner)}"
            if differences := describe_differences(data):
                why += f". {differences}"
    return UnserializableException(type_name, message, text, why)


# --- guards against user code ---------------------------------------------------------------------------------------


def _guarded(make: Callable[[], Any]) -> str:
    try:
        made = make()
        return str.__str__(made) if isinstance(made, str) else ""
    except BaseException:  # a `__str__` may raise anything
        return ""


def _text_of(exc: BaseException) -> str:
    return _guarded(lambda: str(exc))


def _type_name(exc: BaseException) -> str:
    kind = type(exc)
    name = _guarded(lambda: kind.__qualname__) or "Exception"
    module = _guarded(lambda: kind.__module__)
    return name if module in ("builtins", "__main__", "") else f"{module}.{name}"
