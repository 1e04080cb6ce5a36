"""Finds the package indexes that uv was given for this program.

Role: shell, in drivers. An installed package does not record its index, and the lock file has neither an index's name,
by which uv finds its credentials, nor the packages of `--with` and of a script's own metadata.

Rule: credentials stay on this machine, unless they are written in the project's own files, which are sent anyway.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from ftray.base.requirements import Option, options_in
from ftray.driver.projects.discovery import current_folder, main_script, script_metadata
from ftray.driver.projects.installed import path_of_url, read_text

_OPTIONS = ("index", "extra-index-url", "default-index", "index-url", "find-links")
"""The options that name an index, in the order in which uv asks them."""
_PUBLIC = "https://pypi.org/simple"


class Index(NamedTuple):
    location: str
    """A URL, or the absolute path of a folder."""
    name: str = ""
    is_flat: bool = False
    is_explicit: bool = False
    """The index serves only the packages that name it."""

    @property
    def is_local(self) -> bool:
        return "://" not in self.location

    @property
    def address(self) -> str:
        """The location in the form that is compared."""
        return _without_credentials(self.location).rstrip("/")

    def lines(self) -> tuple[str, ...]:
        """The index as lines of a requirements file. The public one has none, so that nodes may use their mirror."""
        if self.is_local or self.address == _PUBLIC:
            return ()
        if self.is_flat:
            return (Option("--find-links", self.location).line(),)
        return (Option("--index", f"{self.name}={self.location}" if self.name else self.location).line(),)


def index_at(text: str, base: str, is_flat: bool = False) -> Index:
    """Parses `LOCATION` or `NAME=LOCATION`. A relative path starts at `base`."""
    named = re.fullmatch(r"([\w.-]+)=(.*)", text)
    location = named[2] if named else text
    if location.startswith("file:"):
        location = path_of_url(location)
    return Index(location if "://" in location else os.path.join(base, location), named[1] if named else "", is_flat)


def configured_indexes(root: str, with_command: bool) -> list[Index]:
    """The indexes in uv's command line, variables and files. `root` is the project's folder, or empty."""
    cwd = current_folder()
    given = _command_options() if with_command else []
    for name in _OPTIONS:
        text = os.environ.get(f"UV_{name.upper().replace('-', '_')}", "")
        given += [(name, each) for each in text.split("," if name == "find-links" else None) if each]
    found = [index_at(_without_credentials(value), cwd, name == "find-links") for name, value in given]
    found += _indexes_in(_tool_table(script_metadata() or ""), os.path.dirname(main_script()))
    if root:
        found += _indexes_in(_table(read_text(os.path.join(root, "uv.toml"))), root)
        found += _indexes_in(_tool_table(read_text(os.path.join(root, "pyproject.toml"))), root)
    home = os.environ.get("XDG_CONFIG_HOME") or os.environ.get("APPDATA") or os.path.expanduser("~/.config")
    path = os.environ.get("UV_CONFIG_FILE") or os.path.join(home, "uv", "uv.toml")
    of_user = _indexes_in(_table(read_text(path)), os.path.dirname(path))
    return [*found, *(each._replace(location=_without_credentials(each.location)) for each in of_user)]


def _without_credentials(url: str) -> str:
    return re.sub("://[^/]*@", "://", url)


def _table(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except ValueError:  # uv reads a later version of TOML than Python does.
        return {}


def _tool_table(text: str) -> Any:
    return _table(text).get("tool", {}).get("uv", {})


def _indexes_in(settings: Mapping[str, Any], base: str) -> Iterator[Index]:
    for name in _OPTIONS:
        values = settings.get(name, [])
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, str):
                yield index_at(value, base, name == "find-links")
            elif isinstance(value, dict) and "url" in value:
                index = index_at(value["url"], base, value.get("format") == "flat")
                yield index._replace(name=value.get("name", ""), is_explicit=bool(value.get("explicit")))


def _command_options() -> list[tuple[str, str]]:
    """The options for indexes of the nearest `uv` among this process's ancestors."""
    import psutil

    with contextlib.suppress(psutil.Error, ValueError):
        for process in psutil.Process().parents():
            if process.name().removesuffix(".exe") == "uv":
                words = process.cmdline()
                own = sys.argv[1:]
                options = options_in(words[: -len(own)] if own and words[-len(own) :] == own else words)
                return [(name, x.value) for name in _OPTIONS for x in options if x.name == f"--{name}" and x.value]
    return []
