"""Task interruption hits only the cancelled task, and a session does not change what Ctrl-C does in a driver. Uses real
signals in this process's main thread."""

from __future__ import annotations

import asyncio
import functools
import importlib.util
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from signal import signal as imported_before_init
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import trio

from ftray.api import objects
from ftray.base import system
from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.errors import error_payload, load_task_error
from ftray.base.wire.signals import CANCEL_SIGNAL
from ftray.owner.shell.runtime import interrupts
from ftray.owner.shell.runtime.interrupts import interruptible
from ftray.owner.shell.runtime.waiting import Waiter, block
from ftray.worker.execution.task_interrupts import FTRAY_MODULES, TaskInterrupts


class MainThread:
    """What `TaskInterrupts` sees of a worker: which task runs, and the frame that calls its code."""

    def __init__(self) -> None:
        self.main_thread = threading.get_ident()
        self.running: Any = None
        self.interrupts = TaskInterrupts(self, self, [MainThread.execute.__code__])  # type: ignore[arg-type]

    def execute(self, task_id: bytes, function: Callable[[], Any]) -> Any:
        self.running = SimpleNamespace(task_id=task_id, attempt=0)
        try:
            return function()
        except KeyboardInterrupt:
            return "interrupted"
        finally:
            self.running = None


@pytest.fixture
def main() -> Iterator[MainThread]:
    main = MainThread()
    before = signal.getsignal(CANCEL_SIGNAL)
    main.interrupts.install()
    yield main
    signal.signal(CANCEL_SIGNAL, before)


def wait_while(condition: Callable[[], Any], timeout_s: float = 10.0) -> None:
    deadline = time.monotonic() + timeout_s
    while condition():
        if time.monotonic() > deadline:
            raise AssertionError("still so")


def in_runtime(code: str, **names: Any) -> Any:
    """A function of a module of the runtime."""
    namespace = {"__name__": "ftray.worker.something", **names}
    exec(code, namespace)
    return namespace["function"]


def test_every_module_that_is_named_by_a_string_exists() -> None:
    names = (*interrupts.CALLER_MODULES, *interrupts.USER_FACING_MODULES, *FTRAY_MODULES)
    assert [name for name in names if importlib.util.find_spec(name.removesuffix(".")) is None] == []


def test_a_handler_is_deferred_in_a_module_that_only_shares_a_last_name_with_a_caller() -> None:
    for name, inside in (("ftray.gcs.codec", True), ("ftray.base.serialization.codec", False)):
        frame: Any = SimpleNamespace(f_code=None, f_globals={"__name__": name}, f_back=None)
        assert interrupts._inside_runtime(frame) is inside


def test_the_running_task_is_interrupted(main: MainThread) -> None:
    def task() -> str:
        main.interrupts.interrupt(b"one")
        time.sleep(10)
        return "finished"

    assert main.execute(b"one", task) == "interrupted"
    assert not main.interrupts.target


def test_a_late_signal_does_not_interrupt_another_task(main: MainThread) -> None:
    """The signal is on its way, and the task that it was for has ended."""

    def task() -> str:
        main.interrupts.target = b"one"
        signal.raise_signal(CANCEL_SIGNAL)
        signal.raise_signal(CANCEL_SIGNAL)
        return "finished"

    assert main.execute(b"two", task) == "finished"
    signal.raise_signal(CANCEL_SIGNAL)  # between tasks


def test_a_late_signal_does_not_interrupt_the_next_attempt(main: MainThread) -> None:
    def task() -> str:
        main.interrupts.target = b"one"
        main.running.attempt = 1
        signal.raise_signal(CANCEL_SIGNAL)
        return "finished"

    assert main.execute(b"one", task) == "finished"


def test_a_late_signal_does_not_undo_the_next_interrupt(main: MainThread) -> None:
    """While it finds that the first task has ended, the loop's thread asks for the second one to be interrupted."""

    class Crossing(MainThread):
        @property  # type: ignore[override]
        def running(self) -> Any:
            self.interrupts.target = b"two"
            return SimpleNamespace(task_id=b"two", attempt=0)

        @running.setter
        def running(self, value: Any) -> None: ...

    crossing = Crossing()
    crossing.interrupts.target = b"one"
    crossing.interrupts._on_signal(CANCEL_SIGNAL, None)
    assert crossing.interrupts.target == b"two"


def test_a_task_is_interrupted_once(main: MainThread) -> None:
    seen = []

    def task() -> str:
        main.interrupts.interrupt(b"one")
        try:
            time.sleep(10)
        except KeyboardInterrupt:
            seen.append(1)
        signal.raise_signal(CANCEL_SIGNAL)  # one that was sent at the same time, and comes late
        return "finished"

    assert main.execute(b"one", task) == "finished"
    assert seen == [1]


def test_an_interrupt_is_deferred_inside_the_runtime(main: MainThread) -> None:
    state: list[str] = []
    update = in_runtime(
        """
def function(interrupts):
    state.append("begun")
    interrupts.interrupt(b"one")
    for _ in range(20):
        raise_signal(number)
    state.append("whole")
""",
        state=state, raise_signal=signal.raise_signal, number=CANCEL_SIGNAL,
    )  # fmt: skip

    def task() -> str:
        update(main.interrupts)
        time.sleep(10)
        return "finished"

    assert main.execute(b"one", task) == "interrupted"
    assert state == ["begun", "whole"]


def test_an_interrupt_is_deferred_in_a_finaliser(main: MainThread) -> None:
    class Final:
        def __del__(self) -> None:
            main.interrupts.target = b"one"
            signal.raise_signal(CANCEL_SIGNAL)

    def task() -> str:
        Final()
        assert main.interrupts.target == b"one"  # still to come
        main.interrupts.interrupt(b"one")
        time.sleep(10)
        return "finished"

    assert main.execute(b"one", task) == "interrupted"


def test_the_task_runner_is_not_interrupted(main: MainThread) -> None:
    main.interrupts.target = b"one"
    frame = SimpleNamespace(f_code=MainThread.execute.__code__, f_globals=globals(), f_back=None)
    main.running = SimpleNamespace(task_id=b"one", attempt=0)
    main.interrupts._on_signal(CANCEL_SIGNAL, frame)  # type: ignore[arg-type]
    assert main.interrupts.target == b"one"
    main.running = None


def test_a_function_in_c_has_a_frame_to_be_interrupted_in(main: MainThread) -> None:
    sleep = interruptible(time.sleep)
    assert sleep.__name__ == "sleep"
    main.running = SimpleNamespace(task_id=b"one", attempt=0)
    main.interrupts.interrupt(b"one")
    assert main.execute(b"one", functools.partial(sleep, 10)) == "interrupted"
    assert interruptible(wait_while) is wait_while
    assert interruptible(int) is int


def test_the_programs_own_handler_is_called_as_for_ctrl_c(main: MainThread) -> None:
    calls: list[int] = []
    before = signal.signal(signal.SIGINT, lambda signum, frame: calls.append(signum))
    try:

        def task() -> str:
            main.interrupts.interrupt(b"one")
            wait_while(lambda: not calls)
            return "finished"

        assert main.execute(b"one", task) == "finished"
        assert calls == [signal.SIGINT]
        signal.signal(signal.SIGINT, signal.SIG_IGN)

        def other() -> str:
            main.interrupts.interrupt(b"two")
            time.sleep(10)
            return "finished"

        assert main.execute(b"two", other) == "interrupted"
    finally:
        signal.signal(signal.SIGINT, before)


# --- drivers ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def driver() -> Iterator[None]:
    """As in a program that has a terminal, while a session runs."""
    own = dict(vars(interrupts._native))
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    interrupts.install()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    yield
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    interrupts.uninstall()
    assert vars(interrupts._native) == own
    assert signal.signal(signal.SIGINT, before) is signal.default_int_handler


def interrupted_inside(state: list[str] | None = None) -> list[str]:
    """Ctrl-C in the middle of an update of the runtime. `state` records the completed steps."""
    state = [] if state is None else state
    update = in_runtime(
        """
def function():
    state.append("begun")
    raise_signal(number)
    for _ in range(1000):
        pass
    state.append("whole")
""",
        state=state, raise_signal=signal.raise_signal, number=signal.SIGINT,
    )  # fmt: skip
    update()
    return state


def test_ctrl_c_comes_at_once_but_never_inside_the_runtime(driver: None) -> None:
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
    state: list[str] = []
    with pytest.raises(KeyboardInterrupt):
        state = interrupted_inside()
        time.sleep(10)
    assert state == ["begun", "whole"]


def test_a_signal_that_interrupts_the_deferral_of_another_is_deferred_too(
    driver: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = system.start_new_thread
    nested = [signal.SIGINT]

    def interrupted_start(*arguments: Any) -> Any:
        if nested:
            signal.raise_signal(nested.pop())
        return start(*arguments)

    monkeypatch.setattr(system, "start_new_thread", interrupted_start)
    state: list[str] = []
    with pytest.raises(KeyboardInterrupt):
        interrupted_inside(state)
        time.sleep(10)
    assert state == ["begun", "whole"]


@pytest.mark.parametrize("has_loop", [True, False])
def test_ctrl_c_where_no_thread_can_be_started(driver: None, has_loop: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service loop retries the signal. Without a loop the handler runs at once."""

    def no_thread(*args: Any) -> int:
        raise RuntimeError("can't start new thread")

    with ThreadPoolExecutor(1) as loop:
        loop.submit(int).result()  # its thread is there
        if has_loop:
            interrupts.install(lambda callback: bool(loop.submit(callback)))
        monkeypatch.setattr(system, "start_new_thread", no_thread)
        state: list[str] = []
        with pytest.raises(KeyboardInterrupt):
            interrupted_inside(state)
            time.sleep(10)
    assert state == (["begun", "whole"] if has_loop else ["begun"])


def test_a_task_is_interrupted_where_no_thread_can_be_started(
    main: MainThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    timers: list[Callable[[], None]] = []
    reactor = SimpleNamespace(call_later=lambda delay_ms, fn: timers.append(fn))
    main.reactor = reactor  # type: ignore[attr-defined]

    def no_thread(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    def task() -> str:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", no_thread)
            in_runtime("function = interrupt", interrupt=lambda: main.interrupts.interrupt(b"one"))()
        assert main.interrupts.target == b"one"  # the signal came while the main thread was in the runtime
        timers.pop()()
        time.sleep(10)
        return "finished"

    assert main.execute(b"one", task) == "interrupted"
    assert not timers


def test_the_program_does_not_see_the_wrappers(driver: None) -> None:
    calls: list[int] = []

    def mine(signum: int, frame: Any) -> None:
        calls.append(signum)

    assert signal.signal(signal.SIGINT, mine) is signal.default_int_handler
    assert signal.getsignal(signal.SIGINT) is mine
    interrupted_inside()
    wait_while(lambda: not calls)
    assert calls == [signal.SIGINT]
    assert signal.signal(signal.SIGINT, signal.SIG_IGN) is mine
    assert signal.signal(signal.SIGINT, signal.default_int_handler) is signal.SIG_IGN
    with pytest.raises(TypeError):
        signal.signal(signal.SIGINT, "no handler")  # type: ignore[arg-type]


def test_other_signals_are_deferred_too(driver: None) -> None:
    """A time limit by SIGALRM, and SIGTERM that ends the program, at the same moment."""
    state: list[str] = []
    update = in_runtime(
        """
def function():
    state.append("begun")
    for number in numbers:
        raise_signal(number)
    for _ in range(1000):
        pass
    state.append("whole")
""",
        state=state, raise_signal=signal.raise_signal, numbers=(signal.SIGALRM, signal.SIGTERM),
    )  # fmt: skip

    def handler(signum: int, frame: Any) -> None:
        state.append(signal.Signals(signum).name)
        raise TimeoutError

    before = {number: signal.signal(number, handler) for number in (signal.SIGALRM, signal.SIGTERM)}
    try:
        for _ in before:
            with pytest.raises(TimeoutError):
                if not state:
                    update()
                time.sleep(10)
    finally:
        for number, own in before.items():
            assert signal.signal(number, own) is handler
    assert state[:2] == ["begun", "whole"]
    assert sorted(state[2:]) == ["SIGALRM", "SIGTERM"]


def test_ctrl_c_cancels_the_main_task_of_asyncio_and_breaks_into_no_other(driver: None) -> None:
    seen: dict[str, str] = {}

    async def note(who: str) -> None:
        try:
            if who == "beside":
                interrupted_inside()
            await asyncio.sleep(10)
        except BaseException as error:
            seen[who] = type(error).__name__
            raise

    async def main() -> None:
        beside = asyncio.create_task(note("beside"))
        await note("main")
        await beside

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(main())
        assert seen == {"main": "CancelledError", "beside": "CancelledError"}


def test_an_event_loop_sees_ctrl_c_once(driver: None, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []
    reminded = threading.Event()
    remind = interrupts._send_retry
    monkeypatch.setattr(interrupts, "_send_retry", lambda: (remind(), reminded.set()))

    async def main() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGINT, calls.append, 1)
        interrupted_inside()
        while not reminded.is_set():
            await asyncio.sleep(0)
        for _ in range(3):
            await asyncio.sleep(0)  # what the loop has been told by now, it does
        asyncio.get_running_loop().remove_signal_handler(signal.SIGINT)

    asyncio.run(main())
    assert calls == [1]


def test_no_retry_is_sent_after_the_handler_has_run(monkeypatch: pytest.MonkeyPatch) -> None:
    senders: set[int] = set()  # The thread of an earlier test may still retry.
    monkeypatch.setattr(system, "sleep", lambda seconds: interrupts.deliver_signals())
    monkeypatch.setattr(system, "pthread_kill", lambda ident, signum: senders.add(threading.get_ident()))
    interrupts.deferred[signal.SIGUSR1] = lambda signum, frame: None
    interrupts._keep_retrying()
    assert not interrupts.deferred and threading.get_ident() not in senders


def test_ctrl_c_waits_for_what_trio_protects(driver: None) -> None:
    seen: list[Any] = []

    @trio.lowlevel.enable_ki_protection
    async def guarded() -> None:
        signal.raise_signal(signal.SIGINT)
        seen.append("guarded")

    async def main(step: Callable[[], Any]) -> None:
        await step()
        await trio.sleep(10)

    async def unguarded() -> None:
        seen.append(interrupted_inside())

    for step in (guarded, unguarded):
        with pytest.raises(KeyboardInterrupt):
            trio.run(main, step)
    assert seen == ["guarded", ["begun", "whole"]]


# --- a handler's exception reaches the call that it interrupts --------------------------------------------------------


class AlarmError(Exception):
    pass


def ring(*_: Any) -> None:
    signal.raise_signal(signal.SIGUSR1)


@pytest.fixture
def alarm(driver: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """`ring` raises AlarmError. No retry is sent, as if each had found the main thread inside the runtime."""

    def handler(signum: int, frame: Any) -> None:
        raise AlarmError

    monkeypatch.setattr(interrupts, "_schedule_retry", lambda: True)
    before = imported_before_init(signal.SIGUSR1, handler)
    yield
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("replies", [1, 3])
def test_a_busy_wait_runs_the_handler_after_the_current_message(alarm: None, replies: int) -> None:
    waiter = Waiter(replies)

    def handle(events: Any) -> None:
        ring()
        waiter.remaining -= 1

    reactor = MagicMock(closed=False, reader=threading.Lock(), lock=threading.Lock(), handle=handle, next_timer_s=float)
    with pytest.raises(AlarmError):
        block(reactor, waiter, None)
    assert waiter.remaining == replies - 1 and not reactor.reader.locked()


@pytest.mark.parametrize("call", [objects.get, objects.wait])
def test_a_call_that_never_sleeps_runs_the_handler(alarm: None, call: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    core = MagicMock(shows_progress=False)
    core.objects.get = core.objects.wait = in_runtime("def function(*_): ring()", ring=ring)
    monkeypatch.setattr(objects, "get_core", lambda refs: core)
    with pytest.raises(AlarmError):
        call([objects.ObjectRef(b"id", core.objects)], timeout=0)


def test_a_finaliser_of_ours_and_a_new_handler_do_not_lose_the_exception(alarm: None) -> None:
    view = in_runtime("class function:\n def __del__(self): ring()", ring=ring, __name__="ftray.store.arena")
    view()
    with pytest.raises(AlarmError):
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)


def test_a_deferred_handler_does_not_run_in_a_finaliser_of_the_program(alarm: None) -> None:
    class Resource:
        def __del__(self) -> None:
            signal.raise_signal(interrupts.RETRY_SIGNAL)

    in_runtime("def function(): ring()", ring=ring)()
    Resource()
    with pytest.raises(AlarmError):
        signal.raise_signal(interrupts.RETRY_SIGNAL)


def test_pickling_and_unpickling_leave_the_exception_unchanged(alarm: None) -> None:
    class RingsWhenLoaded:
        def __reduce__(self) -> Any:
            return signal.raise_signal, (int(signal.SIGUSR1),)

    class RingsWhenSaved:
        __reduce__ = ring

    with pytest.raises(AlarmError):
        serialize(RingsWhenSaved())
    with pytest.raises(AlarmError):
        deserialize(serialize(RingsWhenLoaded()).to_bytes())
    with pytest.raises(AlarmError):
        load_task_error(error_payload(ValueError(RingsWhenLoaded())))
