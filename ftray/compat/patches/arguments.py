"""Arguments that Ray accepts, where ftray documents an error."""

from __future__ import annotations

import functools
import sys
from typing import Any

from ftray.base.ids import PUT_INDEX

FUNCTION_BYTES_MAX = 100 << 20
"""Ray accepts 10**8 bytes. The rest leaves room for the differences between its pickles and ftray's."""


def accept_large_functions(function_table: Any) -> None:
    function_table.FunctionTable.split_bytes_max = FUNCTION_BYTES_MAX


def accept_endless_timeout(objects: Any) -> None:
    own = objects.get

    @functools.wraps(own)
    def get(*args: Any, timeout: Any = None, **options: Any) -> Any:
        return own(*args, timeout=None if timeout == -1 else timeout, **options)

    objects.get = get
    vars(sys.modules["ftray"]).pop("get", None)


def accept_empty_names_of_calls(options: Any) -> None:
    own = options.VALUE_CHECKS["name"]

    def check_name(name: str, value: Any, what: str) -> None:
        if value != "" or what.startswith("the remote class"):
            own(name, value, what)

    options.VALUE_CHECKS["name"] = check_name


def ignore_cancelled_puts(cancellation: Any) -> None:
    own = cancellation.TaskCanceller.cancel_object

    def cancel_object(self: Any, object_id: bytes, force: bool, recursive: bool) -> None:
        if not object_id.endswith(PUT_INDEX):
            own(self, object_id, force, recursive)

    cancellation.TaskCanceller.cancel_object = cancel_object
