"""The measurements: generators that set up, warm up, and then yield one sample at a time.

Role: the same code for all systems. Each takes the system as a module with `init`, `remote`, `get`, `put` and `wait`.
Only the standard library is imported, so that an interpreter without ftray's dependencies can run this.

Rules: rates use a time slice, not a fixed count, so slow and fast machines give equal amounts of data. Building
arguments and settling are not timed. Sizes and shapes follow Ray's microbenchmark where it has the same case.
"""

from __future__ import annotations

import contextlib
import gc
import heapq
import importlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.micro import remote
from benchmarks.processes import cpu_percent, descendants

SLICE_S = 0.4
"""The length of one measurement of a rate."""
WARM_UP_S = 0.3
IN_FLIGHT = 1_000
SUBMITTERS = 4
TASKS_PER_SUBMITTER = 10_000
CALLS_PER_SUBMITTER = 1_000
PUT_BYTES = 100_000_000
GET_BYTES = 80_000_000
WAITED = 1_000
FINISHED = 500
REFS_INSIDE = 10_000
ARGUMENTS = 10_000
RETURNS = 3_000
OBJECTS = 10_000
ARRAY_ITEMS = 40
REFS = 100_000
ACTORS = 20
GROUPS = 100
THREADS = 1_000
LONG_TASKS = 6
SHORT_TASKS = 2_000
LONG_S = 1.0
SHORT_S = 0.001
SETTLE_S = 0.1
"""The pause between kills, so that each hits an idle system."""
IDLE_AFTER_S = 2.0
IDLE_S = 3.0

Samples = Generator[float]


def init_arguments(system_name: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Arguments for a system's `init`: the benchmark's, plus those that silence it."""
    made = {"log_to_driver": False, **arguments}
    if system_name == "ray":
        made |= {"include_dashboard": False, "logging_level": "ERROR"}
        if folder := os.environ.get("RAY_TMPDIR"):
            made["_temp_dir"] = folder
    return made


def rates(operation: Callable[[], object], count: int = 1) -> Samples:
    """Operations per second, after a warm-up. `operation` does `count` of them."""
    for slice_s in itertools.chain([WARM_UP_S], itertools.repeat(SLICE_S)):
        done = 0
        started = time.perf_counter()
        while (elapsed := time.perf_counter() - started) < slice_s:
            operation()
            done += count
        if slice_s == SLICE_S:
            yield done / elapsed


def durations_ms(operation: Callable[[], object]) -> Samples:
    """Milliseconds of each call, after one that is not counted."""
    operation()
    while True:
        started = time.perf_counter()
        operation()
        yield (time.perf_counter() - started) * 1e3


def resident_bytes() -> int:
    """The resident memory of this process, after a garbage collection."""
    gc.collect()
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


# --- start, stop and idle -------------------------------------------------------------------------------------------

_IMPORT = """
import time
started = time.perf_counter()
import {system} as system
system.init, system.remote, system.get, system.put, system.wait
print((time.perf_counter() - started) * 1e3)
"""

_START = """
import json, sys, time
started = time.perf_counter()
import {system} as system
from benchmarks.micro.remote import nothing
system.init(**json.loads(sys.argv[1]))
system.get(system.remote(nothing).remote())
first = time.perf_counter()
system.shutdown()
print((first - started) * 1e3, (time.perf_counter() - first) * 1e3)
"""


def _programs(code: str, column: int, *arguments: str) -> Samples:
    """One of the numbers that a new interpreter prints last. The first interpreter is not counted."""
    for number in itertools.count():
        done = subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"the program failed ({done.returncode}): {done.stderr.strip()[-2000:]}")
        if number:
            yield float(done.stdout.splitlines()[-1].split()[column])


def import_time(system: Any) -> Samples:
    """Milliseconds of `import`, with the names that a program uses, in a new interpreter."""
    return _programs(_IMPORT.format(system=system.__name__), 0)


def _start_and_stop(system: Any, column: int) -> Samples:
    arguments = init_arguments(system.__name__, {"num_cpus": 2})
    return _programs(_START.format(system=system.__name__), column, json.dumps(arguments))


def start(system: Any) -> Samples:
    """Milliseconds from before `import` to the first task's result, in a new interpreter."""
    return _start_and_stop(system, 0)


def stop(system: Any) -> Samples:
    """Milliseconds of `shutdown()` of such a program."""
    return _start_and_stop(system, 1)


def idle(system: Any) -> Samples:
    """Idle CPU use of the driver and its descendants after some work, in percent of a core."""
    task = system.remote(remote.nothing)
    system.get([task.remote() for _ in range(IN_FLIGHT)])
    time.sleep(IDLE_AFTER_S)
    while True:
        yield cpu_percent([os.getpid(), *descendants(os.getpid())], lambda: time.sleep(IDLE_S))


# --- tasks and calls ------------------------------------------------------------------------------------------------


def tasks_sync(system: Any) -> Samples:
    task = system.remote(remote.nothing)
    get = system.get
    yield from rates(lambda: get(task.remote()))


def tasks_in_flight(system: Any) -> Samples:
    task = system.remote(remote.nothing)
    get = system.get
    yield from rates(lambda: get([task.remote() for _ in range(IN_FLIGHT)]), IN_FLIGHT)


def executor_of_one(system: Any) -> Samples:
    with importlib.import_module("ftray.util.executor").FtrayExecutor(1) as executor:
        yield from calls_of_executor(executor)


def calls_of_executor(executor: Any) -> Samples:
    def batch() -> None:
        for future in [executor.submit(remote.nothing) for _ in range(IN_FLIGHT)]:
            future.result()

    yield from rates(batch, IN_FLIGHT)


def waiting_threads(system: Any) -> Samples:
    """CPU use of a driver whose threads wait in `get` for one running task, in percent of a core."""
    ref = system.remote(remote.sleep_for).remote(3_600)
    started = threading.Barrier(THREADS + 1)

    def wait() -> None:
        started.wait()
        with contextlib.suppress(Exception):
            system.get(ref)

    threads = [threading.Thread(target=wait, daemon=True) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    try:
        started.wait()
        time.sleep(IDLE_AFTER_S)
        while True:
            before_s, used_s = time.perf_counter(), time.process_time()
            time.sleep(IDLE_S)
            yield (time.process_time() - used_s) / (time.perf_counter() - before_s) * 100
    finally:
        system.cancel(ref, force=True)
        for thread in threads:
            thread.join()


def tensor_argument(system: Any) -> Samples:
    """Milliseconds of a task that gets a tensor by value, and reads from each of its pages."""
    tensor = importlib.import_module("torch").ones(GET_BYTES // 4)
    task = system.remote(remote.sample_sum)
    for _ in range(3):  # Workers import torch, and the store's memory is touched.
        system.get(task.remote(tensor))
    yield from durations_ms(lambda: system.get(task.remote(tensor)))


def tasks_of_actors(system: Any) -> Samples:
    cls = system.remote(num_cpus=0)(remote.Submitter)
    actors = [cls.remote(system.__name__) for _ in range(SUBMITTERS)]
    yield from rates(
        lambda: system.get([actor.tasks.remote(TASKS_PER_SUBMITTER) for actor in actors]),
        SUBMITTERS * TASKS_PER_SUBMITTER,
    )


def calls_sync(system: Any, cls: type = remote.Counter) -> Samples:
    actor = system.remote(num_cpus=0)(cls).remote()
    get = system.get
    yield from rates(lambda: get(actor.nothing.remote()))


def calls_in_flight(system: Any, cls: type = remote.Counter) -> Samples:
    actor = system.remote(num_cpus=0)(cls).remote()
    get = system.get
    yield from rates(lambda: get([actor.nothing.remote() for _ in range(IN_FLIGHT)]), IN_FLIGHT)


def calls_with_put(system: Any) -> Samples:
    """Pairs of a client and a server, all in actors; each client puts one object and sends it with every call."""
    server, client = (system.remote(num_cpus=0)(cls) for cls in (remote.Counter, remote.Submitter))
    clients = [client.remote(system.__name__, server.remote()) for _ in range(SUBMITTERS)]
    yield from rates(
        lambda: system.get([each.calls_with_put.remote(CALLS_PER_SUBMITTER) for each in clients]),
        SUBMITTERS * CALLS_PER_SUBMITTER,
    )


async_calls_sync = partial(calls_sync, cls=remote.AsyncCounter)
async_calls_in_flight = partial(calls_in_flight, cls=remote.AsyncCounter)


def actors_made(system: Any) -> Samples:
    """Milliseconds until `ACTORS` new actors have answered a first call."""
    cls = system.remote(num_cpus=0)(remote.Counter)
    get = system.get
    while True:
        started = time.perf_counter()
        actors = [cls.remote() for _ in range(ACTORS)]
        pids = get([actor.pid.remote() for actor in actors])
        elapsed_ms = (time.perf_counter() - started) * 1e3
        assert len(set(pids)) == ACTORS
        del actors
        time.sleep(SETTLE_S)
        yield elapsed_ms


def groups_at_once(system: Any) -> Samples:
    """Placement groups per second: `GROUPS` with one small bundle are requested, all awaited, and all removed."""

    def operation() -> None:
        groups = [system.util.placement_group([{"custom": 0.001}]) for _ in range(GROUPS)]
        assert all(group.wait(timeout_seconds=30) for group in groups)
        for group in groups:
            system.util.remove_placement_group(group)

    yield from rates(operation, GROUPS)


def mixed(system: Any) -> Samples:
    """Long and short tasks, shuffled: the time for all, as a multiple of the ideal for the times that they took."""
    task = system.remote(remote.sleep_for)
    get = system.get
    chance = random.Random(1)
    get([task.remote(SHORT_S) for _ in range(100)])
    while True:
        sleeps = [LONG_S] * LONG_TASKS + [SHORT_S] * SHORT_TASKS
        chance.shuffle(sleeps)
        started = time.perf_counter()
        took = get([task.remote(each) for each in sleeps])
        elapsed_s = time.perf_counter() - started
        yield elapsed_s / ideal_s(took, 2)


def ideal_s(durations: Iterable[float], workers: int) -> float:
    """The total time of these tasks, if each worker takes the next one as soon as it is free."""
    free_at = [0.0] * workers
    for duration_s in durations:
        heapq.heapreplace(free_at, free_at[0] + duration_s)
    return max(free_at)


# --- objects --------------------------------------------------------------------------------------------------------


def put_small(system: Any) -> Samples:
    put = system.put
    yield from rates(lambda: put(0))


def get_small(system: Any) -> Samples:
    get = system.get
    ref = system.put(0)
    yield from rates(lambda: get(ref))


def put_first(system: Any) -> Samples:
    """Gigabytes per second into untouched memory: the first put of a session."""
    block = remote.make_block(PUT_BYTES)
    started = time.perf_counter()
    ref = system.put(block)
    yield PUT_BYTES / 1e9 / (time.perf_counter() - started)
    del ref


def put_large(system: Any) -> Samples:
    """Gigabytes per second into memory that the store has used before."""
    block = remote.make_block(PUT_BYTES)
    for number in range(sys.maxsize):
        started = time.perf_counter()
        ref = system.put(block)
        elapsed_s = time.perf_counter() - started
        del ref
        time.sleep(SETTLE_S)
        if number:
            yield PUT_BYTES / 1e9 / elapsed_s


def get_large(system: Any) -> Samples:
    """Milliseconds of `get` on a finished task's large result."""
    task = system.remote(remote.make_block)
    for number in range(sys.maxsize):
        ref = task.remote(GET_BYTES)
        system.wait([ref])
        started = time.perf_counter()
        block = system.get(ref)
        elapsed_ms = (time.perf_counter() - started) * 1e3
        assert len(memoryview(block.data)) == GET_BYTES
        del ref, block
        time.sleep(SETTLE_S)
        if number:
            yield elapsed_ms


def wait_one_by_one(system: Any) -> Samples:
    """Rounds per second of: submit `WAITED` tasks, then wait for one of them until none is left."""
    task = system.remote(remote.nothing)
    wait = system.wait

    def operation() -> None:
        waiting = [task.remote() for _ in range(WAITED)]
        fetch_local = True  # only the first time: that is enough, and spares Ray work
        while waiting:
            _, waiting = wait(waiting, fetch_local=fetch_local)
            fetch_local = False

    yield from rates(operation)


def wait_finished(system: Any) -> Samples:
    """Milliseconds to wait for `FINISHED` finished tasks, one by one."""
    task = system.remote(remote.nothing)
    wait = system.wait
    refs = [task.remote() for _ in range(FINISHED)]
    system.get(refs)

    def operation() -> None:
        waiting = refs
        while waiting:
            _, waiting = wait(waiting)

    yield from durations_ms(operation)


def get_refs_inside(system: Any) -> Samples:
    get = system.get
    ref = system.remote(remote.refs_inside).remote(system.__name__, REFS_INSIDE)
    assert len(get(ref)) == REFS_INSIDE
    yield from rates(lambda: get(ref))


def many_arguments(system: Any) -> Samples:
    task = system.remote(remote.count_arguments)
    refs = [system.put(number) for number in range(ARGUMENTS)]

    def operation() -> None:
        assert system.get(task.remote(*refs)) == ARGUMENTS

    yield from durations_ms(operation)


def many_returns(system: Any) -> Samples:
    task = system.remote(num_returns=RETURNS)(remote.many_returns)
    yield from durations_ms(lambda: system.get(task.remote(RETURNS)))


def get_many(system: Any) -> Samples:
    refs = [system.put(number) for number in range(OBJECTS)]
    yield from durations_ms(lambda: system.get(refs))


def get_arrays(system: Any) -> Samples:
    """Milliseconds of `get` on `OBJECTS` arrays of a few hundred bytes."""
    numpy: Any = importlib.import_module("numpy")
    refs = [system.put(numpy.full(ARRAY_ITEMS, number)) for number in range(OBJECTS)]
    yield from durations_ms(lambda: system.get(refs))


def bytes_per_ref(system: Any) -> Samples:
    """Growth of the driver's resident memory by tasks that wait for a resource, each with its reference."""
    holder = system.remote(num_cpus=0, resources={"gate": 1})(remote.sleep_for).remote(3_600)
    waiting = system.remote(num_cpus=0, resources={"gate": 1})(remote.nothing)
    refs = [waiting.remote() for _ in range(100)]
    before = resident_bytes()
    refs += [waiting.remote() for _ in range(REFS)]
    time.sleep(SETTLE_S)
    yield (resident_bytes() - before) / REFS
    del refs, holder


# --- recovery -------------------------------------------------------------------------------------------------------


def retry(system: Any) -> Samples:
    """Milliseconds from the SIGKILL of the worker that runs a task to the result of the task's second attempt."""
    task = system.remote(max_retries=1)(remote.first_attempt_waits)
    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as folder:
        for number in range(sys.maxsize):
            path = os.path.join(folder, str(number))
            ref = task.remote(path)
            pid = pid_in(path)
            time.sleep(SETTLE_S)
            started = time.perf_counter()
            os.kill(pid, signal.SIGKILL)
            system.get(ref)
            elapsed_ms = (time.perf_counter() - started) * 1e3
            if number:
                yield elapsed_ms


def pid_in(path: str) -> int:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with contextlib.suppress(FileNotFoundError):
            if (text := Path(path).read_text(encoding="ascii")).endswith("\n"):
                return int(text)
        time.sleep(0.001)
    raise TimeoutError("the task did not start within 30 s")


def restart(system: Any) -> Samples:
    """Milliseconds from the SIGKILL of an actor's process to the answer of the first call after it."""
    actor = system.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(remote.Counter).remote()
    pid = system.get(actor.pid.remote())
    for number in range(sys.maxsize):
        time.sleep(SETTLE_S)
        started = time.perf_counter()
        os.kill(pid, signal.SIGKILL)
        successor = system.get(actor.pid.remote())
        elapsed_ms = (time.perf_counter() - started) * 1e3
        assert successor != pid
        pid = successor
        if number:
            yield elapsed_ms
