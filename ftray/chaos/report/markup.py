"""Builds HTML with automatic escaping.

Role: pure. `tag` creates an element and escapes all content that `tag` did not create. Names, messages and program
output thus appear literally.

Rejected: a template engine (a dependency, for one page).
"""

from __future__ import annotations

import html

from ftray.base.wire.text import visible

_EMPTY = ("meta", "link", "path", "line")
"""Void elements."""


class Markup(str):
    """HTML, as opposed to text."""

    __slots__ = ()


def text(value: str) -> Markup:
    """Escapes text, and spells out control characters."""
    return Markup(html.escape(visible(value)))


def tag(name: str, /, *inside: str, **attributes: str | float | None) -> Markup:
    """An element. In attribute names, a trailing underscore is dropped (`class_`) and others become hyphens. Attributes
    that are None are omitted."""
    rendered = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{text(str(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    if name in _EMPTY:
        return Markup(f"<{name}{rendered}>" if name in ("meta", "link") else f"<{name}{rendered}/>")
    return Markup(f"<{name}{rendered}>{join(*inside)}</{name}>")


def join(*parts: str) -> Markup:
    """Concatenates the parts, escaping plain text."""
    return Markup("".join(part if isinstance(part, Markup) else text(part) for part in parts))
