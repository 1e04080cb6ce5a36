"""Reading log files: tails, limits, rotation, and what is not a log."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftray.base.wire.text import plain
from ftray.raylet.base.log_files import RotatedFile
from ftray.raylet.session.log_folder import CHUNK_BYTES_MAX, list_files, read_chunk


@pytest.mark.parametrize("end", [b"", b"\n"])
@pytest.mark.parametrize("lines", [0, 1, 2, 15_000, 30_000, 10**9])
def test_a_tail_starts_at_a_line(tmp_path: Path, lines: int, end: bytes) -> None:
    content = b"\n".join(b"line %d" % number for number in range(30_000)) + end
    (tmp_path / "a.log").write_bytes(content)
    expected = b"".join(content.splitlines(keepends=True)[-lines:]) if lines else b""
    chunk = read_chunk(str(tmp_path), "a.log", lines)
    assert (chunk.data, chunk.offset, chunk.more) == (expected, len(content) - len(expected), False)


def test_a_read_is_limited_and_ends_with_a_line_if_it_can(tmp_path: Path) -> None:
    (tmp_path / "a.log").write_bytes(b"one\ntwo\nlong line\n")
    first = read_chunk(str(tmp_path), "a.log", offset=1, size_bytes_max=6)
    assert (first.data, first.more) == (b"ne\n", True)
    assert read_chunk(str(tmp_path), "a.log", cursor=first.cursor).data == b"two\nlong line\n"
    assert read_chunk(str(tmp_path), "a.log", offset=8, size_bytes_max=4).data == b"long"
    assert read_chunk(str(tmp_path), "a.log", offset=999).data == b""


@settings(max_examples=40)
@given(st.lists(st.integers(0, 12), max_size=8), st.integers(1, 30))
def test_a_follower_gets_each_line_once_or_is_told_of_the_gap(bursts: list[int], size_bytes_max: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        file = RotatedFile(os.path.join(folder, "w.out"), bytes_max=10, files_max=3)
        count = 0
        file.write(b"0000\n")
        chunk = read_chunk(folder, "w.out")
        for burst in bursts:
            written = [b"%04d\n" % (count + 1 + number) for number in range(burst)]
            count += burst
            for line in written:
                file.write(line)
            got = b""
            skipped = False
            more = True
            while more:
                chunk = read_chunk(folder, "w.out", cursor=chunk.cursor, size_bytes_max=size_bytes_max)
                got = got + chunk.data
                skipped = skipped or chunk.skipped
                more = chunk.more
            assert b"".join(written).endswith(got) if skipped else got == b"".join(written)
            assert burst > 4 or not skipped
        file.close()


def test_only_regular_files_in_the_folder_are_logs(tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    outside = tmp_path / "token"
    (logs / "folder").mkdir(parents=True)
    outside.write_text("secret")
    (logs / "a.log").write_text("a\n")
    (logs / "link").symlink_to(outside)
    (logs / "a.log.1").symlink_to(outside)
    os.link(outside, logs / "hard")
    os.mkfifo(logs / "pipe")
    assert [row["file"] for row in list_files(str(logs))] == ["a.log"]
    for name in ("link", "hard", "pipe", "folder", "missing", "é" * 200):
        with pytest.raises(FileNotFoundError, match="no log file"):
            read_chunk(str(logs), name)
    for name in ("../token", str(outside), "..", ".", "", "a\0", "folder/../a.log", "x" * 300, "\udcff", 7):
        with pytest.raises(ValueError, match="not the name of a log file"):
            read_chunk(str(logs), name)
    assert read_chunk(str(logs), "a.log", cursor="0-0-0").data == b"a\n"


@pytest.mark.parametrize(
    "arguments",
    [{"lines": -1}, {"lines": "1"}, {"offset": 1 << 70}, {"cursor": "x"}, {"size_bytes_max": CHUNK_BYTES_MAX + 1}],
)
def test_bad_arguments_are_refused(tmp_path: Path, arguments: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"must be|not a log cursor|one read"):
        read_chunk(str(tmp_path), "a.log", **arguments)


def test_control_codes_become_text() -> None:
    assert plain("\x1b[2Ja\tü\x9b\rb\x07\r\n") == "\\x1b[2Ja\tü\\x9b\\rb\\x07\n"
