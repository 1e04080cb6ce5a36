"""Draws a profile's flame graph as an SVG file.

Role: pure. The file has no script, and names in it are escaped.
"""

from __future__ import annotations

import zlib
from html import escape
from typing import Any

from ftray.base.wire.text import visible

WIDTH = 1200
MARGIN = 10
HEADING = 36
ROW = 20
CHARACTER = 7.3
"""The dimensions of the graph, in pixels."""


def _text(text: str, chars_max: int = 0) -> str:
    return escape(visible(visible(text), chars_max))


def flame_svg(profile: dict[str, Any], title: str) -> str:
    """Draws a profile as a flame graph. Callers are above their callees, and the functions of one file have one
    colour."""
    boxes = profile["boxes"]
    scale = (WIDTH - 2 * MARGIN) / max(1, profile["samples"])
    height = HEADING + ROW * (1 + max((box["depth"] for box in boxes), default=0)) + MARGIN
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="monospace" '
        'font-size="12" fill="#171c28">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="{MARGIN}" y="22" font-size="14">{_text(title, 135)}</text>',
    ]
    for box in boxes:
        x = MARGIN + box["start"] * scale
        y = HEADING + box["depth"] * ROW
        width = box["samples"] * scale
        fill = f"hsl({zlib.crc32(_text(box['file']).encode()) % 50 + 5},85%,76%)" if box["file"] else "#d9deea"
        where = f" in {box['file']}" if box["file"] else ""
        about = f"{box['function']}{where}: {box['samples']:,} samples, {box['samples'] / profile['samples']:.1%}"
        chars = int((width - 6) / CHARACTER)
        label = f'<text x="{x + 3:.1f}" y="{y + 14}">{_text(box["function"], chars)}</text>' if chars > 3 else ""
        parts.append(
            f'<g><title>{_text(about)}</title><rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="{ROW}" '
            f'fill="{fill}" stroke="#fff" stroke-width="0.5"/>{label}</g>'
        )
    return "\n".join([*parts, "</svg>\n"])
