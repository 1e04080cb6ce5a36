"""Converts task errors to the form that users of other libraries expect.

Role: shared by the adapters that put ftray behind another library's interface.
"""

from __future__ import annotations

from ftray.base.serialization.errors import origin_of, with_origin
from ftray.exceptions import TaskError, UnserializableException


def as_raised(error: TaskError) -> BaseException:
    """Returns a task's original exception, with the remote traceback (a TaskError) as its cause.

    The TaskError is returned instead if the type is missing here, or would end the caller, as SystemExit does.
    """
    cause = TaskError._fields(error).get("cause")
    if not isinstance(cause, Exception) or isinstance(cause, UnserializableException):
        return error
    remote = remote_traceback(error)
    remote.__cause__ = cause.__cause__
    BaseException.__setattr__(cause, "__cause__", remote)
    return cause


def remote_traceback(error: TaskError) -> TaskError:
    """Returns the error without its cause: only the location and the remote traceback."""
    fields = TaskError._fields(error)
    remote = TaskError(
        fields.get("function_name", ""),
        fields.get("traceback_str", ""),
        None,
        fields.get("pid", 0),
        fields.get("node_id", ""),
    )
    return with_origin(remote, origin_of(error))
