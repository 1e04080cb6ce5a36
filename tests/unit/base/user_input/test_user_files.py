"""Text and JSON as people save them: what is read, and what is said of the rest."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec
import pytest

from ftray.base.user_input.files import Document, UserFileError, text_of


@dataclass
class Item:
    name: str
    size: int = 0


class Order(msgspec.Struct):
    items: list[Item] = []
    labels: dict[str, int] = {}
    rush: bool | None = None


TEXT = '{"items": [\n {"name": "Öl für Łódź"}\n]}'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_texts_of_any_editor_are_the_same_text(encoding: str, end: str) -> None:
    assert text_of(TEXT.replace("\n", end).encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("data", "line"),
    [
        ("a\r\nb\r\nŁódź".encode("cp1250"), 3),
        ("a\rМосква".encode("cp1251"), 2),
        ("„Öl“".encode("cp1252"), 1),
        ("a\n東京".encode("shift_jis"), 2),
        ("über\nfür".encode("utf-8-sig")[:-2], 2),  # cut short in a letter
        ("ab\ncd".encode("utf-16")[:-1], 2),
    ],
)
def test_another_encoding_is_refused_with_its_line_and_the_remedy(data: bytes, line: int) -> None:
    with pytest.raises(UserFileError, match=f"^line {line} .*: save the file as UTF-8"):
        text_of(data)


def test_a_document_is_read_as_its_type() -> None:
    text = '{"items": [{"name": "a", "size": 3}, {"size": 4.0, "name": "b"}], "rush": true}'
    assert Document(text.encode()).read_as(Order) == Order([Item("a", 3), Item("b", 4)], {}, True)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "invalid JSON: .*line 1"),
        ('{"items": [\n{“name”: 1}]}', "invalid JSON: .*line 2"),
        ('{"items": [\n{"name": "a"},]}', "invalid JSON: .*line 2"),
        ('{"labels": {"a": -Infinity}}', "-Infinity is not a number"),
        ('{"labels": {"a": 1, "b": 2,\n "a": 3}}', "'a' appears twice"),
        ('{"labels": {"a b": 1' + "0" * 400 + "}}", 'labels."a b": this number has too many digits'),
        ('{"labels": {"a": 1' + "0" * 5000 + "}}", "digits"),
        ('{"items": [{"name": "a"}, {"nam": "b"}]}', r"items\[1\]: there is no 'nam'; did you mean 'name'"),
        ('{"zzz": []}', "^there is no 'zzz'. Choose from items, labels, rush"),
        ('{"items": [{"name": "a"}, {"name": "b", "size": 1.5}]}', r"items\[1\].size"),
        ("[" * 100_000, "nested too deeply|invalid JSON"),
        ('{"more": ' + "[" * 200 + "]" * 200 + "}", "more: the values are nested too deeply"),
    ],
    ids=lambda value: value[:40],
)
def test_a_mistake_is_named_with_its_line_or_key(text: str, reason: str) -> None:
    with pytest.raises(UserFileError, match=reason):
        Document(text.encode()).read_as(Order)
