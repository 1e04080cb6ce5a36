"""Makes the tasks and actors of an interactive session use the modules that its user has edited since.

Role: shell. A worker keeps what it has imported, and serves one runtime environment. So an edit changes a variable of
the job's environment: later calls get new workers, which import the files as they are now.

Rejected: reloading modules in the workers (it leaves old classes and names behind, also under running tasks).
"""

from __future__ import annotations

import gc
import sys
from typing import Any

from ftray.api.calls.typed import Runs
from ftray.base import system
from ftray.base.origins import file_of, is_users_file
from ftray.driver.local.core import LocalCore
from ftray.driver.project_sending import send_project_again
from ftray.exceptions import FtrayError
from ftray.features.core import Core
from ftray.runtime_env import decode, encode, merge

RELOADS_VARIABLE = "FTRAY_RELOADS"
NAMES_MAX = 5


class EditedModules:
    """Watches the source files of the imported modules that are not installed."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._files: dict[str, tuple[str, tuple[int, int] | None]] = {}
        self.note_imports()

    def note_imports(self) -> None:
        for name in sorted(sys.modules.copy().keys() - self._seen):
            self._seen.add(name)
            path = file_of(sys.modules.get(name))
            if path.endswith(".py") and is_users_file(path):
                self._files[name] = path, _stamp(path)

    def take_edited(self) -> list[str]:
        """The modules whose files have changed since the last call."""
        now = {name: (path, _stamp(path)) for name, (path, _) in self._files.items()}
        edited = [name for name, file in now.items() if file != self._files[name] and file[1] is not None]
        self._files = now
        return edited


def _stamp(path: str) -> tuple[int, int] | None:
    try:
        return system.file_stamp(path)
    except OSError:
        return None


def use_edited_code(core: Core, modules: list[str]) -> str:
    """Returns what the user should know of the effect. Without `modules`, it is the project that has changed."""
    try:
        send_project_again(core)
    except FtrayError as error:
        return f"The project changed, but workers keep the old code, because it could not be sent: {error}"
    environment = decode(core.runtime.environment)
    if not isinstance(core, LocalCore):
        count = environment.env_vars().get(RELOADS_VARIABLE, "")
        variables = {RELOADS_VARIABLE: str(int(count) + 1 if count.isdecimal() else 1)}
        core.runtime.environment = encode(merge(environment, {"env_vars": variables}))
    for each in gc.get_objects():  # Edits are rare, whereas a registry would cost every `options` call.
        if _is_remote(each):
            each._ftray_redefine(_present(each.__wrapped__, modules))  # noqa: SLF001
    names = ", ".join(modules[:NAMES_MAX]) + (", ..." if len(modules) > NAMES_MAX else "") or "The project"
    if modules and (environment.has_working_dir() or environment.py_modules()):
        return (
            f"{names} changed, but workers keep the files that runtime_env has uploaded. To upload them again, call "
            "ftray.shutdown() and ftray.init()."
        )
    return f"{names} changed: new tasks and actors use the new code. Those that are already running keep the old code."


def _is_remote(value: Any) -> bool:
    """Whether a value is a remote function or class that a reload has not emptied."""
    kind = type(value)
    return issubclass(kind, Runs) and hasattr(kind, "_ftray_redefine") and "__wrapped__" in vars(value)


def _present(plain: Any, modules: list[str]) -> Any:
    """The function or class that now has this one's name. A reload leaves `from module import name` with the old."""
    module = getattr(plain, "__module__", None)
    name = getattr(plain, "__qualname__", "")
    found: Any = getattr(sys.modules.get(module), name, None) if module in modules else None
    if _is_remote(found) and isinstance(found.__wrapped__, type) == isinstance(plain, type):
        return found.__wrapped__
    return plain
