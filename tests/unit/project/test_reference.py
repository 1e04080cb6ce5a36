"""The generated pages of the manual are current, and describe every public name, option, command and setting."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest
import released_api
from manual import api_pages, markup, reference
from manual.api_names import PAGES, members_of, names_in
from manual.introspection import docstring, fields, parameters, signature

from ftray import exceptions
from ftray.api.calls.options import ACTOR_OPTIONS, DECLARED_METHOD_OPTIONS, TASK_OPTIONS
from ftray.base.config import Config
from ftray.cli import main

pytestmark = pytest.mark.heavy

SOURCES = {source: page for page in PAGES for source in page.sources.split()}


def read(name: str) -> str:
    return (reference.DOCS / name).read_text("utf-8")


def described() -> Iterator[tuple[str, Any, Any]]:
    """The name and value of each function, class and member, and the module or class that has it."""
    for source in SOURCES:
        for name, value in names_in(source):
            if callable(value) and released_api.is_ours(value):
                yield f"{source}.{name}", value, import_module(source.partition(":")[0])
                for member, each in members_of(value) if inspect.isclass(value) else ():
                    yield f"{name}.{member}", each, value


def test_the_pages_are_current() -> None:
    stale = [path.name for path, text in reference.pages().items() if path.read_text("utf-8") != text]
    assert not stale, "run: make reference"


def test_every_released_module_has_a_page() -> None:
    released = {re.sub(r"^chaos\.", "ftray.chaos.", name) for name in released_api.MODULES.split()}
    assert released - SOURCES.keys() == {"ftray.exceptions"}


def test_every_name_is_on_its_page() -> None:
    for source, page in SOURCES.items():
        listed = set(re.findall(r"(?m)(?:^#+ |^\| |\[)`(?:\w+\.)?(\w+)`", read(f"reference/{page.file}")))
        assert {name for name, _ in names_in(source)} <= listed
    errors = {name for name, value in names_in("ftray.exceptions") if isinstance(value, type)}
    errors = {name for name in errors if issubclass(getattr(exceptions, name), BaseException)}
    assert errors <= set(re.findall(r"(?m)^\| `(\w+)`", read("errors.md")))


def test_every_name_and_setting_has_a_docstring() -> None:
    missing = [name for name, value, _ in described() if not docstring(value)]
    assert not missing, "\n".join(missing)
    assert [each.name for each in fields(Config) if each.docstring] == list(Config.__struct_fields__)


def test_every_optional_parameter_is_explained() -> None:
    """By its own docstring, by that of a function to which it refers, or by that of its class."""
    missing = []
    for name, value, parent in described():
        if isinstance(value, property) or (inspect.isclass(value) and not api_pages.shows_constructor(value)):
            continue
        texts = [docstring(value)]
        texts += [docstring(vars(parent)[each]) for each in re.findall(r"`(\w+)`", texts[0]) if each in vars(parent)]
        if inspect.isclass(parent) or parent.__name__ in api_pages.SHARED_DOCSTRINGS:
            texts.append(docstring(parent))
        if inspect.isclass(value):
            texts += [each.name for each in fields(value) if each.docstring]
        words = set(re.findall(r"\w+", " ".join(texts)))
        optional = [each.name for each in parameters(value) if each.default is not each.empty]
        missing += [f"{name}({each})" for each in optional if each not in words and not each.startswith("_")]
    assert not missing, "\n".join(missing)


@pytest.mark.parametrize(
    ("sections", "known"),
    [(["Common", "Task"], TASK_OPTIONS), (["Common", "Actor"], ACTOR_OPTIONS), (["Method"], DECLARED_METHOD_OPTIONS)],
)
def test_every_option_is_listed_once(sections: list[str], known: frozenset[str]) -> None:
    listed = [option[0] for section in sections for option in api_pages.option_tables()[f"{section} options"]]
    assert sorted(listed) == sorted(name for name in known if not name.startswith("_"))


def test_every_command_has_a_section_with_its_flags() -> None:
    introduction, *parts = re.split(r"(?m)^#+ `(.*)`$", read("cli.md"))
    sections = {"ftray": introduction, **dict(zip(parts[::2], parts[1::2]))}
    for path, words in released_api.commands("ftray", main):
        flags = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert flags <= set(re.findall(r"--[\w-]+", sections[path])), path


def test_a_signature_has_kinds_types_and_defaults() -> None:
    def example(a: int, /, b: str = "x", *, c: bool = False, **rest: Any) -> None: ...

    assert signature("f", example) == "f(a: int, /, b: str = 'x', *, c: bool = False, **rest: Any) -> None"


def test_plain_text_does_not_become_markup() -> None:
    assert markup.prose("Has <ip> and `*a`:\n- *b\n- ValueError") == "Has &lt;ip> and `*a`:\n\n- \\*b\n- `ValueError`"
