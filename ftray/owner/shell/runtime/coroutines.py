"""Waiting primitives for coroutines, under asyncio or trio.

Role: shell. `waker` waits for an event in another thread. `in_thread` runs work in a thread, so that the event loop
stays responsive.

Rejected: `asyncio.to_thread` (refuses work once the main thread has ended) and trio's (one thread per call).
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import copy_context
from types import GeneratorType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio

    from ftray.owner.shell.runtime.callbacks import Callbacks


def asyncio_loop() -> asyncio.AbstractEventLoop | None:
    """This thread's running asyncio loop, if any."""
    # A program that uses asyncio has imported it; `import ftray` does not.
    module = sys.modules.get("asyncio")
    try:
        return module.get_running_loop() if module is not None else None
    except RuntimeError, AttributeError:  # Another thread may be importing it.
        return None


def must_await(result: Any) -> bool:
    """Whether an async actor awaits the result of a method call, instead of returning it.

    Coroutines and asyncio futures are work in progress, and cannot be serialized. Other awaitables, such as an
    `ObjectRef`, are values.
    """
    if not inspect.isawaitable(result):
        return False
    return isinstance(result, Coroutine | GeneratorType) or hasattr(type(result), "_asyncio_future_blocking")


async def construct(cls: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """An async actor's instance, made in the running loop. Its `__init__` may be a coroutine function."""
    if not inspect.iscoroutinefunction(cls.__init__):
        return cls(*args, **kwargs)
    instance = cls.__new__(cls) if cls.__new__ is object.__new__ else cls.__new__(cls, *args, **kwargs)
    await instance.__init__(*args, **kwargs)
    return instance


async def checkpoint() -> None:
    """Lets the other tasks of the running loop take a step."""
    if asyncio_loop() is not None:
        await sys.modules["asyncio"].sleep(0)
    else:
        import trio

        await trio.lowlevel.checkpoint()


def waker() -> tuple[Callable[[], None], Callable[[], Awaitable[object]]]:
    """`(wake, wait)`: `await wait()` ends when any thread has called `wake()`."""
    loop = asyncio_loop()
    if loop is not None:
        future: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            try:
                loop.call_soon_threadsafe(_set, future)
            except RuntimeError:
                pass  # that loop has been closed

        return wake, lambda: future

    import trio

    event = trio.Event()
    token = trio.lowlevel.current_trio_token()

    def wake_trio() -> None:
        try:
            token.run_sync_soon(event.set)
        except trio.RunFinishedError:
            pass

    return wake_trio, event.wait


def _set(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


async def in_thread[T](callbacks: Callbacks, work: Callable[[], T], drop: Callable[[], object] | None = None) -> T:
    """Runs `work()` in a thread and returns or raises its outcome. A cancelled caller leaves at once; `drop()` is then
    called if the work succeeds."""
    wake, wait = waker()
    outcome: list[Any] = []
    left = False

    def run() -> None:
        try:
            outcome.append((work(), None))
        except BaseException as error:
            outcome.append((None, error))
        if left:
            dropped()
        wake()

    def dropped() -> None:
        try:
            _, error = outcome.pop()
        except IndexError:
            return  # the thread and the coroutine may both get here
        if error is None and drop is not None:
            drop()

    context = copy_context()
    callbacks.submit_from_outside(lambda: context.run(run))
    try:
        await wait()
    except BaseException:
        left = True
        if outcome:
            dropped()
        raise
    result, error = outcome.pop()
    if error is not None:
        try:
            raise error
        finally:
            del error  # its traceback has this frame
    return result  # type: ignore[no-any-return]
