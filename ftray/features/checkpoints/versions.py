"""Hashes for tasks with a `checkpoint_version`, which stands for all code.

Role: shell, as `fingerprint.py`. Data still counts: arguments, and the values in the function's closure, since several
closures share one name.
"""

from __future__ import annotations

from types import FunctionType
from typing import Any

from ftray.base.serialization.reached_code import closure_values
from ftray.features.checkpoints.fingerprint import Fingerprinter, class_name


def inputs_of(function: Any) -> tuple[Any, ...]:
    """The module of a function, and the values in its closure."""
    return getattr(function, "__module__", None), *closure_values(function)


class VersionedFingerprinter(Fingerprinter):
    """Functions, classes and modules count by name. A lambda has none."""

    def _definition(self, value: Any, called: bool) -> bytes:
        if value.__name__ == "<lambda>":
            return self._once(value)
        if type(value) is not FunctionType and value not in self.classes:
            self.classes.append(value)
        return class_name(value).encode(errors="replace") + (self._once(value) if type(value) is FunctionType else b"")

    def _function(self, function: FunctionType) -> list[bytes]:
        if function.__name__ == "<lambda>":
            return self._body(function, own=False)
        return self._tagged("function", inputs_of(function))

    def _whole_module(self, module: str) -> bytes:
        return ascii(module).encode()
