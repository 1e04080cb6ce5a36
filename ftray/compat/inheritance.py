"""The environment variables that carry the alias to other processes.

- FTRAY_SETUP_HOOKS names `install`. A driver passes that variable to its job's workers, which call it before they
  unpickle anything. Nodes do not inherit it, so the workers of other jobs are unaffected.
- PYTHONPATH starts with `startup/`, whose `sitecustomize` calls `install` in child processes that have that variable.

Rejected: a `.pth` file or a package named `ray` (both change the installation); the job's `worker_process_setup_hook`
(it belongs to the user, and a task can replace it).
"""

from __future__ import annotations

import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

HOOKS_VARIABLE = "FTRAY_SETUP_HOOKS"
HOOK = "ftray.compat.install"
STARTUP_FOLDER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")


def child_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """What to add to `environ` so that the Python processes on this machine that inherit it get the alias."""
    before = environ.get("PYTHONPATH")
    paths = [path for path in before.split(os.pathsep) if path != STARTUP_FOLDER] if before else []
    hooks = [name for name in environ.get(HOOKS_VARIABLE, "").split(",") if name]
    return {
        HOOKS_VARIABLE: ",".join(hooks if HOOK in hooks else [HOOK, *hooks]),
        "PYTHONPATH": os.pathsep.join([STARTUP_FOLDER, *paths]),
    }
