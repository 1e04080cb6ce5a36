"""What is said of a process that becomes no node. Programs of a line stand in for it."""

from __future__ import annotations

import signal
import sys

import pytest

from ftray.raylet.session import launcher
from ftray.raylet.session.launcher import NodeProcess, NotStartedError


@pytest.mark.parametrize(
    ("program", "said", "stderr_tail", "exit_code"),
    [
        ("import sys; sys.exit('no disk')", "", "no disk", 1),
        ("import os; os._exit(3)", "", "", 3),
        ("import os; os.kill(os.getpid(), 9)", "", "", -signal.SIGKILL),
        ("""input(); print('{"ok": false, "error": "wrong token"}')""", "wrong token", "", 0),
        ("""input(); print('{"ok": false}')""", "without reporting a reason", "", 0),
        ("input(); print('hello')", "hello", "", 0),
        ("input(); print('[7]')", "[7]", "", 0),
    ],
)
def test_why_there_is_no_node(
    program: str, said: str, stderr_tail: str, exit_code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher, "python_command", lambda module: [sys.executable, "-c", program])
    node = NodeProcess()
    node.begin({"lifeline": True})
    with pytest.raises(NotStartedError) as raised:
        node.ready(30.0)
    error = raised.value
    assert said in error.reported and bool(said) == bool(error.reported)
    assert (error.stderr_tail, error.exit_code) == (stderr_tail, exit_code)
    assert (said or stderr_tail or "exited before it was ready") in str(error)


@pytest.mark.parametrize("lifeline", [True, False])
def test_what_does_not_answer_is_ended(lifeline: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launcher, "python_command", lambda module: ["sleep", "infinity"])
    node = NodeProcess()
    node.begin({"lifeline": lifeline})
    with pytest.raises(NotStartedError, match=r"not ready within 0.01 s"):
        node.ready(0.01)
    assert node.process.returncode == -signal.SIGTERM


def test_one_that_was_never_told_what_to_be_is_ended() -> None:
    node = NodeProcess()
    node.stop()
    node.stop()
    assert node.process.returncode == -signal.SIGKILL
