"""The hashes of the first release with checkpoints, by which its records are still found.

Role: shell. These must never change; `tests/integration/checkpoints/test_first_checkpoints.py` has files of that
release.
"""

from __future__ import annotations

import sys
from types import FunctionType, ModuleType
from typing import Any

from ftray.base.serialization.reductions import SCALARS
from ftray.features.checkpoints.bytecode import summarize
from ftray.features.checkpoints.fingerprint import DYNAMIC, Fingerprinter, encode_plain
from ftray.features.checkpoints.modules import imported_by, version_of


class FirstFingerprinter(Fingerprinter):
    def _version_of(self, module: str) -> str | None:
        return version_of(module, anywhere=False)

    def _encode(self, value: Any, called: bool = False) -> bytes:
        kind = type(value)
        if kind in SCALARS or ((kind is tuple or kind is list) and SCALARS.issuperset(map(type, value))):
            return encode_plain(value)
        return self._once(value)

    def _body(self, function: FunctionType, own: bool) -> list[bytes]:
        code = function.__code__
        variables = function.__globals__
        summary = summarize(code)
        parts = [summary.digest, self._encode((function.__defaults__, function.__kwdefaults__))]
        parts.append(self._encode(vars(function)))
        for cell in function.__closure__ or ():
            try:
                contents = cell.cell_contents
            except ValueError:
                parts.append(b"empty")
            else:
                parts.append(self._encode(contents))
        if not own:
            return parts
        self.strings.update(summary.strings)
        for read in summary.reads:
            if read[0] in variables:
                parts.append(self._global(read, variables[read[0]]))
            else:
                parts.append(self._whole_module(str(variables.get("__name__"))) if read[0] in DYNAMIC else b"builtin")
        if summary.imports:
            package = variables.get("__package__")
            parts.append(self.sources.digest([x for each in summary.imports for x in imported_by(each, package)]))
        return parts

    def _global(self, read: tuple[str, ...], value: Any) -> bytes:
        for name in read[1:]:
            if not isinstance(value, ModuleType) or self._version_of(value.__name__) is not None:
                break
            if name not in vars(value) or name == "__dict__":
                break
            value = vars(value)[name]
        return self._encode(value)

    def _description(self, kind: type) -> list[bytes]:
        return []

    def _library_object(self, value: Any, kind: type) -> list[bytes] | None:
        if kind.__module__.partition(".")[0] != "pandas":
            return None
        if not issubclass(kind, sys.modules["pandas"].arrays.ArrowExtensionArray):
            return None
        return self._tagged("arrow", (kind, repr(value.dtype), value.__arrow_array__().to_pylist()))
