"""Tells the opcodes of a pickle from data that only looks like one, such as a pickle inside a `bytes` value.

Role: pure. Frames that contain none of the offsets in question are skipped, and no argument is decoded, so a large
pickle costs little.
"""

from __future__ import annotations

import pickle
import pickletools
from collections.abc import Iterable
from mmap import mmap

_ARGUMENTS = {ord(opcode.code): opcode.arg for opcode in pickletools.opcodes}
_LENGTH_BYTES = {
    pickletools.TAKEN_FROM_ARGUMENT1: 1,
    pickletools.TAKEN_FROM_ARGUMENT4: 4,
    pickletools.TAKEN_FROM_ARGUMENT4U: 4,
    pickletools.TAKEN_FROM_ARGUMENT8U: 8,
}
"""For arguments that begin with their length: the size of that number."""
_FRAME_HEADER_BYTES = 9


def opcodes_among(payload: bytearray | mmap, start: int, offsets: Iterable[int]) -> list[int]:
    """The offsets at which an opcode begins, of the valid pickle that begins at `start`."""
    found: list[int] = []
    position = start
    for offset in sorted(offsets):
        while position < offset:
            if payload[position] == pickle.STOP[0]:
                return found
            position = _advance(payload, position, offset)
        if position == offset:
            found.append(offset)
    return found


def _advance(payload: bytearray | mmap, position: int, target: int) -> int:
    """The offset of the next opcode, or of the first one after a frame that ends before `target`."""
    code = payload[position]
    if code == pickle.FRAME[0]:
        body = position + _FRAME_HEADER_BYTES
        end = body + int.from_bytes(payload[position + 1 : body], "little")
        if end > target:
            return body
        # The last frame ends with STOP, and other data may follow it. Only its opcodes tell whether this is that frame.
        return body if payload[end - 1] == pickle.STOP[0] else end
    position += 1
    argument = _ARGUMENTS[code]
    if argument is None:
        return position
    if argument.n >= 0:
        return position + argument.n
    if argument.n == pickletools.UP_TO_NEWLINE:
        for _ in range(2 if argument is pickletools.stringnl_noescape_pair else 1):
            position = payload.find(b"\n", position) + 1
        return position
    data = position + _LENGTH_BYTES[argument.n]
    return data + int.from_bytes(payload[position:data], "little")
