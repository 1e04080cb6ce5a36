"""The main function of a process worker: runs the initializer, and then the parcels that it takes from the socket.

Role: shell. A *parcel* is one message, with one batch or a bundle of short ones. The outcome of each batch is
`(True, value)` or `(False, Failure)`. Small outcomes of a bundle gather in the worker's slot, where the program finds
them if a later batch is slow or kills the worker. The reply to the parcel carries them too.

Each worker pays for the imports of this module, so those that few need are inside functions.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice, starmap
from multiprocessing.util import Finalize
from time import perf_counter
from types import FunctionType
from typing import Any, NoReturn

from ftray.base.serialization.reductions import PROTOCOL, SCALARS
from ftray.owner.shell.runtime.context import current_task, pool_worker, task_context
from ftray.owner.shell.runtime.user_calls import SeparateCalls
from ftray.util.batches import CALL, DROPPED_RESULTS, EACH, MAP
from ftray.util.processes import channel
from ftray.util.processes.channel import IS_READY, IS_WANTED, LOGGED, STARTED, File, Receiver, Slot
from ftray.util.processes.inheritance import Inheritance, has_own_module, main_globals, own
from ftray.util.processes.pickling import Packed, Packer, Wire, unpack

DONE, OUTCOME, REQUEST, INITIALIZER_FAILED = range(4)
"""The kinds of a worker's messages. The first is the last for a parcel."""
SPLITS = 8
"""A flag of a parcel's kind: the worker may return the results of only the first items."""
SPLIT_AFTER_S = 0.01
SPLIT_STEPS = 256
"""How often in a batch the worker looks whether another one is idle."""
FUNCTIONS_MAX = 256


class Failure:
    """An exception in a worker. `of_result` is the text of a result that could not be pickled."""

    def __init__(self, error: BaseException, of_result: str | None = None) -> None:
        from traceback import format_exception

        self.error = error
        self.of_result = of_result
        self.traceback = "".join(format_exception(error))
        self.pid = os.getpid()


class Initializer:
    """A function with its arguments. A forked worker inherits them. For any other they are pickled while it starts, so
    that locks and shared values may be among them."""

    def __init__(self, function: Callable[..., object], args: tuple[Any, ...], packer: Packer) -> None:
        self._call = function, args
        self._packer = packer
        self._copy = b""
        if type(function) is FunctionType and (function.__closure__ or not has_own_module(function)):
            # Calls will bring its local classes by value. Pickling gives those the ids by which a worker finds its own.
            with suppress(Exception):
                pickled = packer.pack(function, uses_files=False).data
                self._copy = b"" if has_own_module(function) else pickled

    def __call__(self) -> None:
        function, args = self._call
        (pickle.loads(self._copy) if self._copy else function)(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        packed = self._packer.pack(self._call, uses_files=False)
        return partial, (_run_pickled_initializer, (packed.data, [], bool(packed.refs)))


def _run_pickled_initializer(wire: Wire) -> None:
    function, args = unpack(wire, [])
    function(*args)


class Role:
    """What all workers of one pool or executor have in common. A worker ends after `parcels_max` parcels.

    An executor's worker replaces references among the arguments by their values, and Ctrl-C interrupts its call."""

    def __init__(self, is_executor: bool, parcels_max: int | None) -> None:
        self.is_executor = is_executor
        self.parcels_max = parcels_max
        self.initializer: Callable[[], None] | None = None
        self.names: frozenset[str] | None = None
        """As in `Inheritance`."""


def main(role: Role, sock: File, slots: File, index: int) -> None:
    with suppress(ConnectionError):  # The program has ended.
        _Worker(role, sock, Slot(channel.map_slots(slots), index)).serve()


def _raise_dropped() -> NoReturn:
    """For an iterator that has taken a call's StopIteration for the end of its items."""
    raise RuntimeError(DROPPED_RESULTS)


class _Worker:
    def __init__(self, role: Role, sock: File, slot: Slot) -> None:
        self._role = role
        self._socket = channel.socket_of(sock)
        self._slot = slot
        self._functions: dict[int, Callable[..., Any]] = {}
        self._number = self._position = 0
        self._is_calling = self._has_joined = False
        names = role.names and role.names.intersection(main_globals())
        own.inheritance = inheritance = Inheritance(names, has_data=True, is_worker=True)
        self._packer = Packer(inheritance)
        self._context = task_context(os.urandom(16), 0, "of a pool")
        current_task.set(self._context)
        pool_worker.description = lambda: self.ask("session", slot.index)
        pool_worker.join = self._join
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._on_interrupt)

    def _on_interrupt(self, signum: int, frame: object) -> None:
        if self._is_calling and self._role.is_executor:
            raise KeyboardInterrupt

    def _join(self) -> Any:
        from ftray.util.processes import session

        if not self._has_joined:
            self._has_joined = True
            Finalize(None, session.leave, exitpriority=0)
        return session.join(lambda: self.ask("session", self._slot.index))

    def ask(self, *request: object) -> Any:
        """Returns the program's answer to a request about the running batch, or raises its error. For any thread."""
        sock, other = channel.socket_pair()
        with sock:
            files = [other]
            packed = self._packer.pack(request)
            channel.send(self._socket, self._number, (REQUEST, self._position, packed.wire(files)), files)
            del files, other
            if (message := Receiver(sock).receive()) is None:
                raise ConnectionError("the program of this worker has ended its pool")
        ok, answer = unpack(*message[1:])
        if ok:
            return answer
        raise answer

    def serve(self) -> None:
        try:
            if self._role.initializer is not None:
                self._role.initializer()
        except BaseException as error:
            self._send(INITIALIZER_FAILED, b"", self._packed(False, Failure(error)))
            return
        self._context.ask_program = self.ask
        words = self._slot.words
        words[IS_READY] = True
        receiver = Receiver(self._socket, self._slot.head)
        for message in islice(iter(receiver.receive, None), self._role.parcels_max):
            self._run_parcel(*message)
            words[STARTED] = words[LOGGED] = 0
            del message

    def _run_parcel(self, number: int, body: Any, files: list[File]) -> None:
        kind, key, function, batches = body
        slot = self._slot
        self._number = number
        started_s = perf_counter()
        sent_bytes = 0
        for self._position, items in enumerate(batches):
            if not slot.start(self._position):
                break
            self._context.progress = None
            self._context.is_unrepeatable = False
            packed = self._packed(*self._run_batch(kind, key, function, items, files))
            if self._position == len(batches) - 1:
                self._send(DONE, slot.read_log(sent_bytes), packed, perf_counter() - started_s)
                return
            if not (packed.is_small and slot.append(self._position, packed.data)):
                self._send(OUTCOME, slot.read_log(sent_bytes), packed)
                sent_bytes = slot.words[LOGGED]
        self._send(DONE, slot.read_log(sent_bytes), None, perf_counter() - started_s)

    def _send(self, kind: int, log: bytes, outcome: Packed | None, took_s: float = 0.0) -> None:
        for stream in (sys.stdout, sys.stderr):  # The program may end this worker as soon as it has the result.
            try:
                stream.flush()
            except AttributeError, OSError, ValueError:
                continue
        if outcome is not None and outcome.refs:
            self.ask("hold", list(outcome.refs))
        files: list[File] = []
        channel.send(
            self._socket, self._number, (kind, self._position, outcome and outcome.wire(files), log, took_s), files
        )

    def _run_batch(self, kind: int, key: int, function: Any, wire: Any, files: list[File]) -> tuple[bool, Any]:
        try:
            self._is_calling = True
            function = function and (self._functions.get(key) or self._load(key, function, files))
            if kind == EACH:
                return True, [*map(function, (wire,))] or _raise_dropped()
            items = pickle.loads(wire) if type(wire) is bytes else unpack(wire, files)
            if kind == CALL:
                *given, args, kwargs = items
                if self._role.is_executor and type(wire) is not bytes and wire[2]:
                    from ftray.util.processes.session import with_values

                    args, kwargs = with_values(args, kwargs)
                return True, (given[0] if given else function)(*args, **kwargs)
            if len(items) == 1:
                return True, [*(map if kind & ~SPLITS == MAP else starmap)(function, items)] or _raise_dropped()
            with SeparateCalls(items) as calls:
                return True, self._map(kind, function, calls, len(items))
        except BaseException as error:
            return False, Failure(error)
        finally:
            self._is_calling = False

    def _map(self, kind: int, function: Callable[..., Any], items: Iterator[Any], count: int) -> list[Any]:
        calls = map(function, items) if kind & ~SPLITS == MAP else starmap(function, items)
        step = -(-count // SPLIT_STEPS) if kind & SPLITS else count
        split_s = perf_counter() + SPLIT_AFTER_S
        results: list[Any] = []
        for end in range(step, count + step, step):
            results += islice(calls, step)
            if len(results) < min(end, count):
                _raise_dropped()
            if self._slot.words[IS_WANTED] and count - end > 1 and perf_counter() > split_s:
                break
        return results

    def _load(self, key: int, wire: Wire, files: list[File]) -> Callable[..., Any]:
        """Unpickles a function, and keeps it unless its key is 0."""
        function: Callable[..., Any] = unpack(wire, files)
        if key:
            if len(self._functions) >= FUNCTIONS_MAX:
                del self._functions[next(iter(self._functions))]
            self._functions[key] = function
        return function

    def _packed(self, ok: bool, value: Any) -> Packed:
        if type(value) in SCALARS or (type(value) is list and SCALARS.issuperset(map(type, value))):
            return Packed(pickle.dumps((ok, value), PROTOCOL))
        try:
            return self._packer.pack((ok, value))
        except BaseException as error:
            import reprlib

            return self._packer.pack((False, Failure(error, reprlib.repr(value if ok else value.error))))
