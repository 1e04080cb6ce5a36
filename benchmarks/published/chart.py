"""The page's chart: for each whole program a bar from 1× to ftray's relative speed, on a logarithmic axis."""

from __future__ import annotations

import math
from collections.abc import Iterator
from html import escape

from benchmarks.published.results import Results, times
from benchmarks.published.sections import SECTIONS

WIDTH = 640
LINE = 21
TOP = 62
LABELS_END = 262
MIDDLE = 452
DOUBLING = 44
DOUBLINGS_MAX = 3
"""A longer bar is cut off, and ends in a point."""
TITLE = "ftray's speed as a multiple of the best alternative's"


def _text(x: float, y: float, text: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" font-weight="{weight}">{escape(text)}</text>'


def _bar(y: int, title: str, speed: float) -> Iterator[str]:
    doublings = abs(math.log2(speed))
    side, colour, anchor = (1, "#2a6fdb", "start") if speed >= 1 else (-1, "#d1600f", "end")
    end = MIDDLE + side * max(1, round(DOUBLING * min(doublings, DOUBLINGS_MAX)))
    shoulder = end - side * 8 if doublings > DOUBLINGS_MAX else end
    yield _text(LABELS_END, y, title.replace("`", ""), "end")
    yield f'<path d="M{MIDDLE} {y - 11}H{shoulder}L{end} {y - 4}L{shoulder} {y + 3}H{MIDDLE}z" fill="{colour}"/>'
    yield _text(end + side * 4, y, times(speed), anchor)


def chart(results: Results) -> str:
    bars: list[str] = []
    y = TOP
    for section in SECTIONS:
        speeds = [(row.title, speed) for row in section.rows if (speed := results.speed(row))]
        if section.whole_programs and speeds:
            bars.append(_text(10, y + LINE, section.title, weight="bold"))
            for number, (title, speed) in enumerate(speeds):
                bars += _bar(y + (number + 2) * LINE, title, speed)
            y += (len(speeds) + 1) * LINE + 8
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {y + 10}" role="img" '
        'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#222">',
        f"<title>{TITLE}</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        _text(10, 20, TITLE, weight="bold"),
        _text(MIDDLE - 10, 40, "← ftray is slower", "end"),
        _text(MIDDLE + 10, 40, "ftray is faster →"),
    ]
    for doublings in range(-DOUBLINGS_MAX, DOUBLINGS_MAX + 1):
        x = MIDDLE + doublings * DOUBLING
        lines.append(f'<path d="M{x} {TOP + 4}V{y}" stroke="{"#e8e8e8" if doublings else "#666"}"/>')
        lines.append(_text(x, TOP - 2, f"1/{2**-doublings}" if doublings < 0 else f"{2**doublings}×", "middle"))
    return "\n".join([*lines, *bars, "</svg>\n"])
