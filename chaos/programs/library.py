"""The source of the functions and classes that rendered programs call.

Role: logic. A line that ends in `#? feature` is rendered only for programs that have this feature, and one
that ends in `#? !feature` only for the others.
"""

from __future__ import annotations

from collections.abc import Set

from chaos.programs import (
    accounts,
    billing,
    consumptions,
    drills,
    inferences,
    purchases,
    relays,
    shuffles,
    surveys,
    timings,
)

IMPORTS = """\
import asyncio  #? async
import contextlib  #? contextlib
import itertools  #? endless
import random  #? random
import time  #? sleep
import zlib

import trio  #? trio

import ftray
from ftray.base import system #? system
from chaos.programs import Probe, Reporter
from ftray.util import ActorPool  #? inferences
from ftray.util import DurableDict  #? billing
from ftray.util import FtrayExecutor  #? surveys
from ftray.util import get_placement_group  #? own_group
from ftray.util import prefetch  #? prefetch
from ftray.util import placement_group, remove_placement_group  #? group
from ftray.util.multiprocessing import Pool  #? surveys
from ftray.util.queue import Empty  #? empty
from ftray.util.queue import Full  #? relays
from ftray.util.queue import Queue  #? queue
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy  #? affinity
from ftray.driver import job_outcome  #? purchases
from ftray.features.current_core import get_core  #? core

report = Reporter()  # records each run, and returns its attempt number
"""

DEFINITIONS = {
    "mix": """\
def mix(step, size, inputs=(), part=0):
    checksum = step * 1000 + part
    for each in inputs:
        checksum = zlib.crc32(each, checksum)
    return (b"%010d," % checksum * (size // 11 + 1))[:size]
""",
    "unbox": """\
def unbox(value):
    while isinstance(value, list):
        value = ftray.get(value[0])
    if isinstance(value, ftray.DynamicObjectRefGenerator):  #? dynamic
        return b"".join(ftray.get(list(value)))  #? dynamic
    return value
""",
    "open": """\
def inner(box):
    try:
        return ftray.get(box)[0]
    except ftray.exceptions.FtrayError:
        return box  # whoever reads it gets the error
""",
    "take": """\
def take(generator):
    return next(generator, None) or generator.completed()
""",
    "progress": """\
def advance(step, saves, size, sleep, keys=0, calls=0):
    def loop(call):
        report.load_progress(step, call, keys)
        for number in range(saves):
            time.sleep(sleep)
            report.load_progress(step, call, keys)
            report.save_progress(step, call, keys, number, size)
        report.load_progress(step, call, keys)

    report.run_batch(step, loop, calls)
""",
    "compute": """\
def compute(step, attempt, size, args, sleep=0, fails=0, hangs=0):  #? !progress
def compute(step, attempt, size, args, sleep=0, fails=0, hangs=0, progress=None):  #? progress
    if progress:  #? progress
        advance(step, *progress)  #? progress
    if attempt < hangs:  #? hangs
        time.sleep(3600)  #? hangs
    args = [unbox(each) for each in args]  #? unbox
    if sleep:  #? sleep
        time.sleep(sleep)  #? sleep
    if attempt < fails:  #? fails
        raise ValueError(f"step {step} fails on purpose")  #? fails
    if isinstance(size, list):  #? returns
        return [mix(step, each, args, part) for part, each in enumerate(size)]  #? returns
    return mix(step, size, args)
""",
    "items": """\
def items(step, attempt, size, args, count=None, sleep=0, fails=0, recut=0, hangs=0):
    args = [unbox(each) for each in args]  #? unbox
    parts = range(count or 0)
    if count is None:  #? endless
        parts = itertools.count()  #? endless
    if recut:  # the same data in another number of items  #? recut
        data, parts = mix(step, size * count, args), range(max(1, count + recut * attempt))  #? recut
        size = -(-len(data) // len(parts))  #? recut
    for part in parts:
        if sleep:  #? sleep
            time.sleep(sleep)  #? sleep
        if attempt < hangs and part == len(parts) // 2:  #? hangs
            time.sleep(3600)  #? hangs
        if attempt < fails and part == len(parts) // 2:  #? fails
            raise ValueError(f"step {step} fails on purpose")  #? fails
        if recut:  #? recut
            yield data[part * size : (part + 1) * size]  #? recut
            continue  #? recut
        yield mix(step, size, args, part)
""",
    "task": """\
@ftray.remote
def task(step, size, *args, **how):
    return compute(step, report(step), size, args, **how)
""",
    "parts": """\
@ftray.remote
def parts(step, sizes, *args, **how):
    yield from compute(step, report(step), sizes, args, **how)
""",
    "stream": """\
@ftray.remote
def stream(step, size, *args, **how):
    yield from items(step, report(step), size, args, **how)
""",
    "straggler": """\
@ftray.remote(speculative=True)
def straggler(step, size, *args, sleep=0):
    attempt = report(step)
    return compute(step, attempt, size, args, sleep=0 if attempt else sleep)
""",
    "nested": """\
@ftray.remote
def nested(step, size, *args, count, **how):
    report(step)
    return mix(step, size, ftray.get([task.remote(step + 1 + n, size, *args, **how) for n in range(count)]))
""",
    "caller": """\
@ftray.remote
def caller(step, size, *args, actor, count, **how):
    report(step)
    return mix(step, size, ftray.get([actor.task.remote(step + 1 + n, size, *args, **how) for n in range(count)]))
""",
    "put_box": """\
@ftray.remote
def put_box(step, size, *args, padding=0, copies=1, **how):
    return [ftray.put(compute(step, report(step), size, args, **how), copies=copies), bytes(padding)]
""",
    "task_box": """\
@ftray.remote
def task_box(step, size, *args, padding=0, **how):
    report(step)
    return [task.remote(step + 1, size, *args, **how), bytes(padding)]
""",
    "pass_box": """\
@ftray.remote
def pass_box(step, box, padding=0):
    report(step)
    return [box[0], bytes(padding)]
""",
    "accounts": accounts.SOURCE,
    "drills": drills.SOURCE,
    "billing": billing.SOURCE,
    "purchases": purchases.SOURCE,
    "shuffles": shuffles.SOURCE,
    "timings": timings.SOURCE,
    "surveys": surveys.SOURCE,
    "relays": relays.SOURCE,
    "consumptions": consumptions.SOURCE,
    "inferences": inferences.SOURCE,
    "own_group": """\
@ftray.remote(num_cpus=0, max_retries=-1)
def echo(value):
    return value


def retire(actor, name):
    # A group outlives the actor that created it. Only once that has exited can no restart create it again.
    ftray.wait([actor.__ray_terminate__.options(max_task_retries=-1).remote()])
    with contextlib.suppress(ValueError):
        remove_placement_group(get_placement_group(name))
""",
}
"""The source of the library's definitions, by the feature that needs each, in the order in which they are rendered."""

CLASS = """\
@ftray.remote
class {name}:
    def __init__(self, step, *args{parameters}):
        self.incarnation = report(step)
        self.base = mix(step, 16, args)
        self.calls = []
        self.boxes = {{}}  #? keeps
        if bundle:  #? bundle
            group = placement_group([bundle], name=f"a{{step}}")  #? bundle
            self.base = ftray.get(echo.options(placement_group=group, resources=bundle).remote(self.base))  #? bundle

    {def_} begin(self, step):
        attempt = report(step, self.incarnation, len(self.calls))
        self.calls.append(step)
        return attempt

    def box(self, step, ref, padding):  #? boxes
        self.boxes[step] = ref  #? keeps
        return [ref, bytes(padding)]  #? boxes
"""

METHODS = {
    "task": """\
    def task(self, step, size, *args, **how):
        self.borrowed = [each for each in args if isinstance(each, list)]  # outlives the call  #? unbox
        return compute(step, self.begin(step), size, [self.base, *args], **how)
""",
    "put_box": """\
    def put_box(self, step, size, *args, padding=0, copies=1, **how):
        value = compute(step, self.begin(step), size, [self.base, *args], **how)
        return self.box(step, ftray.put(value, copies=copies), padding)
""",
    "task_box": """\
    def task_box(self, step, size, *args, padding=0, **how):
        self.begin(step)
        return self.box(step, task.remote(step + 1, size, self.base, *args, **how), padding)
""",
    "pass_box": """\
    def pass_box(self, step, box, padding=0):
        self.begin(step)
        return self.box(step, box[0], padding)
""",
    "view": """\
    @ftray.method(read_only=True)
    def view(self, step, size):
        report(step)
        return mix(step, size, [self.base])
""",
    "recall": """\
    def recall(self, step, source):
        self.begin(step)
        return [self.boxes.pop(source)]
""",
    "forget": """\
    def forget(self, box):  # A call that takes a reference is not logged, so the saved state forgets too.
        self.boxes.clear()
""",
    "stream": """\
    def stream(self, step, size, *args, **how):
        yield from items(step, self.begin(step), size, [self.base, *args], **how)
""",
    "history": """\
    {def_} history(self, step):
        {await_}self.begin(step)
        return tuple(self.calls)
""",
    "exit": """\
    {def_} exit(self, step):
        {await_}self.begin(step)
        ftray.exit_actor()
""",
}

ASYNC_METHODS = {
    "task": """\
    async def task(self, step, size, *args, sleep=0, **how):
        self.borrowed = [each for each in args if isinstance(each, list)]  # outlives the call  #? unbox
        attempt = await self.begin(step)
        args = [await each[0] if isinstance(each, list) else each for each in args]  #? unbox
        await {loop}.sleep(sleep)
        return compute(step, attempt, size, [self.base, *args], **how)
""",
    "put_box": """\
    async def put_box(self, step, size, *args, padding=0, sleep=0):
        attempt = await self.begin(step)
        args = [await each[0] if isinstance(each, list) else each for each in args]  #? unbox
        await {loop}.sleep(sleep)
        return [ftray.put(compute(step, attempt, size, [self.base, *args])), bytes(padding)]
""",
    "stream": """\
    async def stream(self, step, size, *args, sleep=0, **how):
        attempt = await self.begin(step)
        args = [await each[0] if isinstance(each, list) else each for each in args]  #? unbox
        for item in items(step, attempt, size, [self.base, *args], **how):
            await {loop}.sleep(sleep)
            yield item
""",
    "history": METHODS["history"],
    "exit": METHODS["exit"],
}


def select(source: str, features: Set[str]) -> str:
    """The lines of `source` that a program with these features needs."""
    lines = (line.partition("  #? ") for line in source.splitlines())
    return "\n".join(
        code for code, _, wish in lines if not wish or (wish.removeprefix("!") in features) != wish.startswith("!")
    )
