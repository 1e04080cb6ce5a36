"""TOML that people saved (ftray/base/user_input/toml.py): read as it is, and errors with their place."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from ftray.base.user_input.files import UserFileError
from ftray.base.user_input.toml import TomlDocument


class Row(msgspec.Struct):
    name: str
    size: int = 0
    more: dict[str, int] = {}


class File(msgspec.Struct):
    title: str = ""
    row: list[Row] = []
    inner: dict[str, float] = {}


TEXT = """\
# title = 1
title = "row = [[row]] # no comment"
\tinner = {a = 1, b = 2.5}

[[row]]
name = "one"
size = 1

  [[ row ]]
"name" = "two"
more.x = 3
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_files_are_read_as_editors_save_them(encoding: str, ending: str) -> None:
    text = TEXT.replace("\n", ending)
    read = TomlDocument(text.encode(encoding)).read_as(File)
    assert [row.name for row in read.row] == ["one", "two"]
    assert read.inner == {"a": 1, "b": 2.5} and read.row[1].more == {"x": 3}


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("size = 1", "size = x", "invalid TOML: .*line 7"),
        ("size = 1", 'size = "x"', r"row\[0\].size"),
        ("size = 1", "sice = 1", r"row\[0\]: there is no 'sice'; did you mean 'size'"),
        ("size = 1", "size = 0x" + "f" * 300, r"row\[0\].size: this number has too many digits"),
        ("more.x", "more" + ".x" * 200_000, "more than 100 parts"),
    ],
    ids=lambda value: value[:40],
)
def test_a_mistake_is_named_with_its_line_or_key(old: str, new: str, reason: str) -> None:
    with pytest.raises(UserFileError, match=reason):
        TomlDocument(TEXT.replace(old, new, 1).encode()).read_as(File)


@pytest.mark.parametrize("data", [b"", b"\n\n", b"\xef\xbb\xbf"])
def test_an_empty_file_says_nothing(data: bytes) -> None:
    assert TomlDocument(data).read_as(File) == File()


@pytest.mark.parametrize(
    "data", [b"[", b"=", b'a = "', b"a = 1\na = 2", b"a = " + b"[" * 5000, b"\xff\xfe\x00", b"a\0b"]
)
def test_garbage_is_refused(data: Any) -> None:
    with pytest.raises(UserFileError):
        TomlDocument(data).read_as(File)
