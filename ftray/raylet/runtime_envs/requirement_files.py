"""Reads requirements files, with their nested `-r` and `-c` files, and resolves the paths in them.

Role: shell. The submitting process reads what exists on its machine (`read_on_submitter`), so that equal requirements
are equal text. The node reads what remains, which is inside `working_dir` or only on the node (`NodeReader`).

Rules:
- A relative path is tried in the folder of the file that names it, then in `working_dir`, then in the current one.
- `-e` is dropped: a node's copy of the sources is not edited, and may be deleted before the installed package.
- Variables are expanded on the node, after a line is split, so a value cannot change the line's structure.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote, unquote

from ftray.base.requirements import (
    TEXT_CHARS_MAX,
    VARIABLE,
    WORKING_DIR,
    Option,
    hide_credentials,
    is_local,
    lines_of,
    logical_lines,
    normal_form,
    options_in_line,
    sent_name,
    split_requirement,
    variables_in,
)
from ftray.base.user_input.files import UserFileError, text_of

FILES_MAX = 100


class Reader:
    """Flattens lines into `options`, `packages` and `constraints`. Its methods raise ValueError.

    `working_dir` is a local folder or empty. The results keep their variables, and name files of `working_dir` through
    one, so they are valid on any node.
    """

    def __init__(self, working_dir: str, variables: Mapping[str, str]) -> None:
        self._working_dir = working_dir
        self._variables = {**variables, WORKING_DIR: working_dir} if working_dir else dict(variables)
        self.options: list[Option] = []
        self.packages: list[str] = []
        self.constraints: list[str] = []
        self._reading: list[str] = []
        """The files that include the current line, outermost first."""
        self._files = 0
        self._chars = 0

    def add_field(self, field: Mapping[str, Any]) -> None:
        packages = field["packages"]
        if isinstance(packages, str):
            self._include(packages, self.packages, required=True)
        else:
            self._add_lines(packages, self.packages)
        self._add_lines(field.get("constraints", ()), self.constraints)

    def add_option(self, option: Option, into: list[str]) -> None:
        name, value = option
        if value is None:
            self.options.append(Option(self._text(name)))
        elif name in ("--requirement", "--constraint") and not _is_remote(value):
            self._include(value, into if name == "--requirement" else self.constraints, required=bool(self._reading))
        elif name == "--editable":
            into.append(self._requirement(value if "://" in value or is_local(value) else f"./{value}"))
        elif name == "--find-links" and not _is_remote(value):
            self.options.append(Option(name, self._link(value)))
        else:
            self.options.append(Option(name, self._text(value)))

    def _add_lines(self, lines: Iterable[str], into: list[str]) -> None:
        for line in lines:
            if line.startswith("-"):
                for option in options_in_line(line):
                    self.add_option(option, into)
            else:
                into.append(self._requirement(line))

    def _include(self, name: str, into: list[str], required: bool) -> None:
        path = self._find(name)
        if path is not None:
            lines = logical_lines(self._read(path))
            self._reading.append(path)
            self._add_lines(lines, into)
            self._reading.pop()
        elif required and "${" not in name:
            where = f", named in {self._reading[-1]}," if self._reading else ""
            advice = "" if self._reading else "; to name packages, give a list"
            raise ValueError(f"the requirements file {hide_credentials(name)!r}{where} does not exist{advice}")
        else:
            self._not_found(Option("--constraint" if into is self.constraints else "--requirement", name))

    def _not_found(self, option: Option) -> None:
        """The node may have the file."""
        self.options.append(option)

    def _read(self, path: str) -> str:
        if any(os.path.samefile(path, outer) for outer in self._reading):
            raise ValueError(f"the requirements file {path} includes itself, through {self._reading[-1]}")
        self._files += 1
        if self._files > FILES_MAX:
            raise ValueError(f"the requirements include more than {FILES_MAX} files")
        try:
            if not stat.S_ISREG(os.stat(path).st_mode):
                raise ValueError(f"{path} is not a regular file: name a requirements file")
            with open(path, "rb") as file:
                data = file.read(2 * TEXT_CHARS_MAX + 1)  # UTF-16 has two bytes per character
            text = text_of(data) if len(data) <= 2 * TEXT_CHARS_MAX else None
        except OSError as error:
            raise ValueError(f"the requirements file {path} can't be read: {error.strerror}") from None
        except UserFileError as error:
            raise ValueError(f"{path}: {error}") from None
        self._chars += len(data if text is None else text)
        if text is None or self._chars > TEXT_CHARS_MAX:
            raise ValueError(f"with {path}, the requirements are over the limit of {TEXT_CHARS_MAX:,} characters")
        if "\0" in text.rstrip("\0\n"):
            raise ValueError(f"{path} is not text, or mixes encodings (as `>>` in PowerShell does): save it as UTF-8")
        return text.rstrip("\0\n\x1a")

    def _find(self, name: str) -> str | None:
        """The absolute path of an existing file or folder."""
        name = VARIABLE.sub(lambda found: self._variables.get(found[1], found[0]), name)
        if name.startswith("file:"):
            name = unquote(name.removeprefix("file:").removeprefix("//localhost").removeprefix("//"))
        folders = [*map(os.path.dirname, self._reading[-1:]), self._working_dir, ""]
        for spelling in (name, name.replace("\\", "/")):
            for folder in folders:
                if os.path.exists(path := os.path.join(folder, os.path.expanduser(spelling))):
                    return os.path.abspath(path).replace("//", "/", 1)  # `abspath` keeps two leading slashes.
        return None

    def _requirement(self, line: str) -> str:
        named, target, rest = split_requirement(line)
        if "${" in target or not (is_local(target) or (named and "://" not in target)):
            return line
        name, separator, fragment = target.partition("#")
        return f"{named}{self._portable(name)}{separator}{fragment}{rest}"

    def _link(self, name: str) -> str:
        return name if "${" in name else self._portable(name)

    def _text(self, text: str) -> str:
        return text

    def _portable(self, name: str) -> str:
        path = self._find(name)
        if path is None:
            return name
        if self._working_dir:
            for resolve in (os.path.abspath, os.path.realpath):
                try:
                    inner = os.path.relpath(resolve(path), resolve(self._working_dir)).replace(os.sep, "/")
                except ValueError:  # They are on different drives of Windows.
                    continue
                if inner.partition("/")[0] != "..":
                    return f"${{{WORKING_DIR}}}/{inner}"
        return path


class NodeReader(Reader):
    """Expands variables and makes paths absolute, for an installer. Whatever is missing is an error."""

    def __init__(self, working_dir: str, variables: Mapping[str, str], sent: Mapping[str, str] | None = None) -> None:
        """`sent` is `InstallRequest.sent`."""
        super().__init__(working_dir, variables)
        self._sent = sent or {}

    def _find(self, name: str) -> str | None:
        if folder := self._sent.get(sent_name(name)):
            return os.path.join(folder, name.replace("\\", "/").rpartition("/")[2])
        return super()._find(name)

    def _not_found(self, option: Option) -> None:
        raise self._missing(self._text(option.value or ""))

    def _requirement(self, line: str) -> str:
        named, target, rest = map(self._text, split_requirement(line))
        if not is_local(target):
            return f"{named}{target}{rest}"
        name, separator, fragment = target.partition("#")
        path = self._find(name)
        if path is None and ";" not in rest:  # a marker may exclude it
            raise self._missing(name)
        path = path or os.path.abspath(name)
        if named or fragment:
            path = f"file://{quote(path)}{separator}{fragment}"
        return f"{named}{path}{rest.replace(';', ' ;', 1)}"

    def _link(self, name: str) -> str:
        name = self._text(name)
        if _is_remote(name):
            return name
        path = self._find(name)
        if path is None:
            raise self._missing(name)
        return f"file://{quote(path)}"

    def _text(self, text: str) -> str:
        for name in VARIABLE.findall(text):
            if name not in self._variables:
                advice = "give a working_dir" if name == WORKING_DIR else "set it in env_vars"
                raise ValueError(f"the requirements use ${{{name}}}, which is not set: {advice}")
        return VARIABLE.sub(lambda found: self._variables[found[1]].strip(), text)

    def _missing(self, name: str) -> ValueError:
        shown = name.removeprefix(f"{self._working_dir}/") if self._working_dir else name
        return ValueError(
            f"{shown} does not exist on the node: put it into working_dir, and check that neither .gitignore nor "
            "`excludes` leaves it out"
        )


def _is_remote(name: str) -> bool:
    return "://" in name and not name.startswith("file:")


def read_on_submitter(
    tool: str, field: Mapping[str, Any], working_dir: str, env_vars: Mapping[str, str]
) -> dict[str, Any] | None:
    """Returns a field in normal form with its files read; None if it names no package. Raises ValueError."""
    reader = Reader(working_dir, {**os.environ, **env_vars})
    try:
        reader.add_field(field)
    except ValueError as error:
        raise ValueError(f"{tool}: {error}") from None
    options = [option.line() for option in _rejoined(reader.options)]
    read = {**field, "packages": [*options, *reader.packages], "constraints": reader.constraints}
    names = [name for name in variables_in(lines_of(tool, read)) if name not in (WORKING_DIR, *env_vars)]
    read["variables"] = {name: os.environ[name] for name in names if name in os.environ} | field.get("variables", {})
    return normal_form(tool, read)


def _rejoined(options: list[Option]) -> list[Option]:
    """Attaches stray words to the option before them: alone on a line, they would name packages."""
    joined: list[Option] = []
    for option in options:
        if joined and not option.name.startswith("-"):
            joined[-1] = Option(f"{joined[-1].line()} {option.name}")
        else:
            joined.append(option)
    return joined
