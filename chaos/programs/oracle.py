"""The values of a program, evaluated in plain Python as if nothing failed.

Role: logic.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

from chaos.programs.records import digest
from chaos.programs.steps import SIZE_MIN, Actor, Call, Dequeue, Open, Program, Put, Read, Take


def mix(step: int, size: int, inputs: Sequence[bytes] = (), part: int = 0) -> bytes:
    """Returns `size` bytes that depend on every byte of the inputs. The period of 11 bytes exposes a misplaced
    piece."""
    checksum = step * 1000 + part
    for each in inputs:
        checksum = zlib.crc32(each, checksum)
    return (b"%010d," % checksum * (size // 11 + 1))[:size]


def item_ranges(program: Program) -> dict[int, range]:
    """Which items of its generator each step takes or reads."""
    makers = program.makers()
    taken: dict[str, int] = {}
    ranges: dict[int, range] = {}
    for step in program.steps:
        if isinstance(step, Take | Read):
            name = step.uses[0]
            stream = makers[name]
            if isinstance(stream, Call) and stream.kind == "stream":
                start = taken.get(name, 0)
                taken[name] = start + 1 if isinstance(step, Take) and not step.rest else stream.count
                ranges[step.id] = range(start, taken[name])
    return ranges


def expected_values(program: Program) -> dict[int, str]:
    """The digest that each read gives if it gives a value. Reads of an actor's history have none."""
    ranges = item_ranges(program)
    dequeued = program.dequeued()
    values: dict[str, bytes] = {}  # of a box, what is inside; of an actor, what its constructor has computed
    streams: dict[str, tuple[Call, list[bytes]]] = {}
    digests: dict[int, str] = {}

    def items(name: str, parts: range) -> bytes:
        stream, inputs = streams[name]
        if stream.recut:
            return mix(stream.id, stream.sizes[0] * stream.count, inputs) if parts else b""
        return b"".join(mix(stream.id, stream.sizes[0], inputs, part) for part in parts)

    def evaluate(call: Call, inputs: list[bytes]) -> None:
        if (actor := call.actor or call.handle) and call.kind != "pass_box":
            inputs.insert(0, values[actor])
        if call.kind == "stream":
            streams[call.defines[0]] = call, inputs
        elif call.kind == "dynamic":
            name = call.defines[0]
            streams[name] = call, inputs
            values[name] = items(name, range(call.count))
        elif call.kind == "recall":
            values[call.defines[0]] = values[call.source]
        elif call.kind != "history":
            values.update(zip(call.defines, _results(call, inputs)))

    def inputs_of(step: Call | Actor) -> list[bytes]:
        return [values[arg.ref] if arg.ref else bytes(arg.size) for arg in step.args]

    for step in program.steps:
        if isinstance(step, Put):
            values[step.defines[0]] = mix(step.id, step.size)
        elif isinstance(step, Actor):
            values[step.defines[0]] = mix(step.id, SIZE_MIN, inputs_of(step))
        elif isinstance(step, Call):
            evaluate(step, inputs_of(step))
        elif isinstance(step, Take):
            values[step.defines[0]] = items(step.target, ranges[step.id])
        elif isinstance(step, Open):
            values[step.defines[0]] = values[step.target]
        elif isinstance(step, Dequeue):
            values[step.defines[0]] = values[dequeued[step.id]]
        elif isinstance(step, Read):
            if step.id in ranges:
                digests[step.id] = digest(items(step.refs[0], ranges[step.id]))
            elif step.refs[0] in values:
                digests[step.id] = digest([values[name] for name in step.refs])
    return digests


def _results(call: Call, inputs: list[bytes]) -> list[bytes]:
    if call.kind == "pass_box":
        return inputs[:1]
    if call.children:
        inputs = [mix(child, call.sizes[0], inputs) for child in call.children]
        if call.kind == "task_box":
            return inputs
    return [mix(call.id, size, inputs, part) for part, size in enumerate(call.sizes)]
