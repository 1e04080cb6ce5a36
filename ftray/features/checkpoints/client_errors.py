"""Turns the errors of fsspec's back ends into the OSErrors that `storage.Storage` promises.

Role: pure. It imports no client. s3fs raises the right kinds itself. gcsfs raises a plain OSError for 403, and its own
`HttpError` for others. adlfs passes on the errors of Azure's library.
"""

from __future__ import annotations

import errno

from ftray.base.requirements import hide_credentials

RANGE_NOT_SATISFIABLE = 416
_ERRNO_OF_STATUS = {401: errno.EACCES, 403: errno.EACCES, 404: errno.ENOENT}
_GCS_FORBIDDEN = "Forbidden: "
_AZURE_BAD_NAMES = ("InvalidResourceName", "OutOfRangeInput")
_CAUSES_MAX = 4


def http_status(error: BaseException) -> int:
    """The status of the reply that an error or its causes report, or 0."""
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            break
        response = getattr(cause, "response", None)
        if isinstance(response, dict):  # botocore
            return int(response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
        if type(cause) is OSError and str(cause).startswith(_GCS_FORBIDDEN):
            return 403
        for field in ("status_code", "code"):
            if isinstance(status := getattr(cause, field, None), int):
                return status
        cause = cause.__cause__
    return 0


def as_os_error(error: Exception) -> OSError:
    """The error itself if it has the right kind already."""
    number = _ERRNO_OF_STATUS.get(http_status(error))
    if getattr(error, "error_code", None) in _AZURE_BAD_NAMES:
        number = errno.ENOENT  # No container has such a name.
    if isinstance(error, OSError) and (number is None or type(error) is not OSError):
        return error
    message = str(error).partition("\nRequestId:")[0]  # Azure adds the whole reply.
    text = hide_credentials(" ".join(message.split()))
    return OSError(f"{type(error).__name__}: {text}") if number is None else OSError(number, text)
