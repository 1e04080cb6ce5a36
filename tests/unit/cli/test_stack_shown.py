"""`ftray stack`: what of a stack people are shown."""

from __future__ import annotations

from typing import Any

import pytest

from ftray.cli.stack import _show as show
from ftray.operations.admin.user_frames import of_user, shown_threads

LIB = "/usr/lib/python3.11"
START = [
    "/site/ftray/worker/main.py:88 worker_main",
    "/site/ftray/operations/node/main.py:1 main",
    "<string>:1 <module>",
]
CALLED = ["/site/ftray/worker/execution/executor.py:352 execute", *START]
IDLE = ["/site/ftray/base/wire/reactor.py:276 poll", *CALLED]
THREAD = [f"{LIB}/threading.py:982 run", f"{LIB}/threading.py:1002 _bootstrap"]
DUMP = (
    'Thread 0x1 (most recent call first):\n  File "/lib/app/run.py", line 1 in run\n\n'
    'Thread 0x3 (most recent call first):\n  File "/site/ftray/base/wire/loop.py", line 71 in _run\n'
    f'  File "{LIB}/threading.py", line 982 in run\n\n'
    'Current thread 0x2 (most recent call first):\n  File "/home/me/job.py", line 3 in stuck\n'
    '  File "/site/ftray/worker/execution/executor.py", line 352 in execute\n  File "<string>", line 1 in <module>\n'
)


@pytest.mark.parametrize(
    ("program", "around"),
    [
        (["/usr/lib/python3/json/decoder.py:10 decode", "/home/me/ftray/job.py:3 load"], CALLED),
        (["/home/me/job.py:3 f"], ["/site/ftray/util/multiprocessing/worker.py:9 run", *CALLED]),
        (["/home/me/job.py:3 go"], ["/site/ftray/worker/actor_host/modes.py:158 call", *THREAD]),
        (["/home/me/job.py:3 own_thread", *THREAD], []),
        (["<string>:2 made_by_exec"], CALLED),
    ],
)
def test_the_runtimes_frames_around_the_program_are_left_out(program: list[str], around: list[str]) -> None:
    assert of_user([*program, *around], worker=True) == program


def test_nothing_is_left_of_a_thread_that_runs_nothing_of_the_programs() -> None:
    assert of_user(IDLE, worker=True) == []
    assert of_user([f"{LIB}/selectors.py:468 select", f"{LIB}/asyncio/events.py:1 run", *CALLED], worker=True) == []
    assert of_user([], worker=True) == []


def test_of_what_it_waits_in_the_call_is_shown_that_it_has_made() -> None:
    get = ["/site/ftray/base/wire/reactor.py:276 poll", "/site/ftray/api/objects.py:54 get"]
    assert of_user([*get, "job.py:6 outer", *CALLED], worker=True) == [get[1], "job.py:6 outer"]
    assert of_user([*get, "<string>:9 <module>"], worker=False) == [get[1], "<string>:9 <module>"]
    sleep = ["/site/trio/_core/_traps.py:71 _yield", "/site/trio/_timeouts.py:116 sleep"]
    assert of_user([*sleep, "job.py:6 go", CALLED[0]], worker=True) == [sleep[1], "job.py:6 go"]


def test_the_same_is_left_of_a_dump() -> None:
    def shown(dump: str) -> list[tuple[str, list[str]]]:
        process = {"kind": "worker", "running": "", "answer": None, "dump": dump}
        return [(each["thread"], each["frames"]) for each in shown_threads(process, everything=False)]

    assert shown(DUMP) == [
        ("Thread 0x1", ['File "/lib/app/run.py", line 1 in run']),
        ("Current thread 0x2", ['File "/home/me/job.py", line 3 in stuck']),
    ]
    silent = "(no answer to the signal either: it is stopped)"
    assert shown(silent) == [(silent, [])]
    assert shown("") == []


def test_what_a_silent_worker_runs_is_not_claimed(capsys: pytest.CaptureFixture[str]) -> None:
    silent = {"kind": "worker", "pid": 7, "running": "f", "answer": None, "error": "it does not answer", "dump": DUMP}
    show({"processes": [silent]}, everything=False, idle_too=False)
    shown = capsys.readouterr().out
    assert "worker 7, leased for f" in shown and "line 3 in stuck" in shown and "executor.py" not in shown
    show({"processes": [silent]}, everything=True, idle_too=True)
    assert "executor.py" in capsys.readouterr().out


def test_an_actor_that_does_nothing_waits_for_calls(capsys: pytest.CaptureFixture[str]) -> None:
    threads = [{"thread": "MainThread", "frames": IDLE}]
    actor: dict[str, Any] = {"kind": "actor", "pid": 7, "running": "A\x1b[1m", "answer": {"threads": threads}}
    show({"processes": [actor]}, everything=False, idle_too=False)
    assert capsys.readouterr().out == "actor 7, runs A\\x1b[1m\n  waits for calls\n"
    show({"processes": [actor]}, everything=True, idle_too=True)
    assert "reactor.py" in capsys.readouterr().out
