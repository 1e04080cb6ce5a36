"""Runs a user's script as a workload, one execution per round.

Role: shell. The script's `ftray.init` joins the cluster regardless of its arguments. Its exit code decides the round,
as does that of an optional check script, which reads the first one's output on stdin.

Rule: the script dies with this process.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence

from ftray.chaos.trace import traced
from ftray.chaos.workloads.base import Workload, WorkloadContext, WrongResultError
from ftray.session import signals
from ftray.session.spec import run_hooks

LINES = 15
LAUNCHER = f"__import__('importlib').import_module({__name__!r}).launch()"

Hooks = Sequence[tuple[str, str]]


class Script:
    """Runs the script and its check in subprocesses."""

    def __init__(
        self, context: WorkloadContext, script: str, check: str, arguments: Sequence[str], hooks: Hooks
    ) -> None:
        self._context = context
        self._command = [script, *arguments]
        self._launcher = ["-c", LAUNCHER, json.dumps(hooks)] if hooks else []
        self._check = [check] if check else []

    def round(self, number: int) -> None:
        with traced(self._context.trace, f"script/{self._context.driver}/{number}"):
            printed = self._run(self._command, b"", self._launcher)
            if self._check:
                self._run(self._check, printed)

    def _run(self, command: Sequence[str], given: bytes, launcher: Sequence[str] = ()) -> bytes:
        done = subprocess.run(
            [sys.executable, *launcher, *command], input=given, capture_output=True,
            preexec_fn=signals.tied(signal.SIGKILL), check=False,
        )  # fmt: skip
        if done.returncode:
            how = f"exit code {done.returncode}"
            if done.returncode < 0:
                how = signal.Signals(-done.returncode).name
            words = (done.stderr.strip() or done.stdout.strip()).decode("utf-8", "replace").splitlines()
            raise WrongResultError(f"{os.path.basename(command[0])} ended with {how}", *words[-LINES:])
        return done.stdout


def launch() -> None:
    """Runs `python SCRIPT ...` after the node's hooks. Without them it could reach workers that are cut off."""
    run_hooks(json.loads(sys.argv[1]))
    del sys.argv[:2]
    path, names = sys.argv[0], vars(sys.modules["__main__"])
    sys.path[0], names["__file__"] = os.path.dirname(path), path
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, names)


def make(context: WorkloadContext, script: str, check: str, arguments: Sequence[str], hooks: Hooks) -> Workload:
    return Script(context, script, check, arguments, hooks)
