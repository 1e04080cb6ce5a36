"""Combines CRC-32 checksums, for data whose header is known last.

Role: pure. Data written in chunks has its length and checksum in front, and those cover each other. Combining the
checksums of the parts avoids a second pass over the bytes.

A CRC is a polynomial remainder over GF(2). Appending `n` bytes multiplies the earlier data by x to the power `8 n`. So
the first part's checksum is multiplied by that power, and the second part's is added.
"""

from __future__ import annotations

_POLYNOMIAL = 0xEDB88320
"""CRC-32 as in `zlib`, the lowest power in the highest bit."""
_ONE = 1 << 31


def joined_crc(first: int, second: int, second_bytes: int) -> int:
    """The checksum of two parts together, from that of each and the length of the second.

    Also `zlib.crc32(part, first)` from `second = zlib.crc32(part)`.
    """
    # x**0, x**8
    power = _ONE
    factor = 1 << 23
    while second_bytes:
        if second_bytes & 1:
            power = _product(power, factor)
        factor = _product(factor, factor)
        second_bytes >>= 1
    return _product(power, first) ^ second


def _product(a: int, b: int) -> int:
    """Multiplies two remainders modulo the polynomial."""
    total = 0
    while a:
        if a & _ONE:
            total ^= b
        a = (a << 1) & 0xFFFFFFFF
        b = b >> 1 ^ _POLYNOMIAL if b & 1 else b >> 1
    return total
