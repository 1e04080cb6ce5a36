"""The Python API reference, from signatures and docstrings.

Each function and class is described once, under its first name; its other names link there. A docstring's section
such as "Task options:" has entries of the form "- `name` (type; default: value): meaning", and becomes a table on
the page of options.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from typing import Any

from manual import markup
from manual.api_names import NOT_CONSTRUCTED, PAGES, Page, members_of, names_in
from manual.introspection import docstring, fields, literal, signature
from released_api import is_ours

import ftray

SOURCE = "the docstrings in ftray/"
OPTIONS_FILE = "api-options.md"
OPTION_SECTION = re.compile(r"^(\w+ options):\n((?:[- ] .*\n)+)", re.MULTILINE)
OPTION = re.compile(r"`(\w+)` \((.*?); default: (.*?)\): (.*)")
SHARED_DOCSTRINGS = ("ftray.util.state",)
"""Modules whose docstring describes the parameters that their functions share."""


def pages() -> dict[str, str]:
    """By file name."""
    writer = Writer()
    return {**{page.file: writer.page(page) for page in PAGES}, OPTIONS_FILE: _options_page()}


def option_tables() -> dict[str, list[tuple[str, ...]]]:
    """By section, the name, type, default and meaning of each option."""
    sections = OPTION_SECTION.findall(f"{docstring(ftray.remote)}\n\n{docstring(ftray.method)}\n")
    return {
        title: [OPTION.fullmatch(" ".join(entry.split())).groups() for entry in re.split(r"(?m)^- ", entries)[1:]]
        for title, entries in sections
    }


def _options_page() -> str:
    blocks = [
        "Set the options of a task or actor in [`@ftray.remote(...)`](api.md#ftrayremote), and those of a method in\n"
        "[`@ftray.method(...)`](api.md#ftraymethod). `.options(...)` replaces them for one call. Tasks and actors\n"
        "both have the [common options](#common-options) besides their own."
    ]
    for title, options in option_tables().items():
        rows = [
            (f"`{name}`", f"{markup.inline(meaning[0].upper() + meaning[1:])}<br>Type: {kind}. Default: {default}.")
            for name, kind, default, meaning in options
        ]
        blocks += [f"## {title}", markup.table(("option", "meaning"), rows)]
    return markup.document("API: options of tasks and actors", SOURCE, blocks)


def _overview() -> Iterator[str]:
    rows = [(f"[{page.title}]({page.file})", page.about) for page in PAGES[1:]]
    yield f"This page has {PAGES[0].about}. The rest of the API is on these pages:"
    yield markup.table(
        ("page", "about"),
        [
            (f"[API: options of tasks and actors]({OPTIONS_FILE})", "all that `remote` and `.options` take"),
            *rows,
            ("[Errors](../errors.md)", "the classes of `ftray.exceptions`"),
        ],
    )


def _description(value: Any) -> str:
    def link(section: re.Match[str]) -> str:
        names = ", ".join(re.findall(r"(?m)^- (`\w+`)", section[0]))
        return f"[{section[1]}]({OPTIONS_FILE}#{markup.anchor(section[1])}): {names}."

    blocks = []
    for block in docstring(value).split("\n\n"):
        section = OPTION_SECTION.fullmatch(block + "\n")
        blocks.append(link(section) if section else markup.prose(block))
    return "\n\n".join(blocks)


def shows_constructor(cls: type) -> bool:
    return cls.__name__ not in NOT_CONSTRUCTED.split() and not issubclass(cls, BaseException | Enum)


class Writer:
    """Writes the pages in order, and remembers where each function and class is described."""

    def __init__(self) -> None:
        self._places: dict[Any, str] = {}
        self._paths: dict[Any, str] = {}
        self._file = ""

    def page(self, page: Page) -> str:
        self._file = page.file
        blocks = [*_overview()] if page is PAGES[0] else [f"This part of the [API](api.md) covers {page.about}."]
        for source in page.sources.split():
            blocks += self._source(source)
        return markup.document(page.title, SOURCE, blocks)

    def _source(self, source: str) -> Iterator[str]:
        prefix = "" if ":" in source else f"{source}."
        if prefix:
            yield f"## Module `{source}`"
        if source in SHARED_DOCSTRINGS:
            yield _description(import_module(source))
        entries = []
        others = []
        for name, value in names_in(source):
            if name == "__version__":
                others.append((name, "the installed version"))
            elif not callable(value):
                others.append((name, "a marker" if isinstance(value, Enum) else f"`{literal(value)}`"))
            elif not is_ours(value):
                others.append((name, f"`{value.__module__.partition('.')[0].lstrip('_')}.{value.__name__}`"))
            elif value in self._places:
                others.append((name, f"[`{self._paths[value]}`]({self._places[value]})"))
            else:
                entries += self._entry(prefix + name, value)
        if others:
            yield markup.table(("name", "is"), [(f"`{name}`", text) for name, text in others])
        yield from entries

    def _heading(self, level: int, title: str, value: Any) -> str:
        self._places[value] = f"{self._file}#{markup.anchor(title)}"
        return f"{'#' * level} `{title}`"

    def _entry(self, path: str, value: Any) -> Iterator[str]:
        self._paths[value] = path
        module, _, name = path.rpartition(".")
        yield self._heading(3, path if module == "ftray" else name, value)
        if not inspect.isclass(value) or shows_constructor(value):
            yield markup.fenced(signature(path, value), "py")
        yield _description(value)
        if inspect.isclass(value):
            yield from self._class(name, value)

    def _class(self, name: str, cls: type) -> Iterator[str]:
        if issubclass(cls, BaseException):
            yield f"Derives from {', '.join(f'`{base.__name__}`' for base in cls.__bases__)}."
        if issubclass(cls, Enum):
            yield f"Values: {', '.join(f'`{each}`' for each in cls.__members__)}."
        yield "\n".join(
            f"- `{each.name}: {each.annotation}` {markup.inline(' '.join(each.docstring.split()))}".rstrip()
            for each in fields(cls)
            if not each.annotation.startswith("ClassVar")
        )
        shared = []
        own = []
        for member, value in members_of(cls):
            if place := self._place_of_member(cls, member):
                shared.append(f"[`{member}`]({place})")
            else:
                own += self._member(f"{name}.{member}", value)
        if shared:
            yield f"Inherited members and aliases: {', '.join(shared)}."
        yield from own

    def _place_of_member(self, cls: type, name: str) -> str | None:
        """Where the member is already described, or the one whose docstring it inherits."""
        for base in cls.__mro__:
            value = getattr(base, name, None)
            if value is not None and value.__doc__:
                return self._places.get(getattr(value, "__func__", value))
        return None

    def _member(self, path: str, value: Any) -> Iterator[str]:
        name = path.rpartition(".")[2]
        yield self._heading(4, path, getattr(value, "__func__", value))
        if isinstance(value, property):
            yield markup.fenced(f"{name}: {inspect.signature(value.fget).return_annotation}", "py")
        else:
            yield markup.fenced(signature(path if inspect.ismethod(value) else name, value), "py")
        yield _description(value)
