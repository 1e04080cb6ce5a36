"""A node's specification: what it may say of several heads and of where the GCS keeps its journal, and how people may
write it."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from ftray.exceptions import FtrayError
from ftray.raylet.main import read_spec
from ftray.session.spec import NodeSpec, SpecError, parse_spec

A = "tcp:127.0.0.1:1"
B = "tcp:127.0.0.1:2"


def parse(**fields: Any) -> NodeSpec:
    return parse_spec(json.dumps(fields).encode())


def test_heads_that_fit_together() -> None:
    spec = parse(heads=[A, B], head_endpoint=A, gcs_dir="/x")
    assert (spec.heads, spec.head_endpoint, spec.join, spec.gcs_dir) == ([A, B], A, False, "/x")
    assert parse(heads=[A], head_endpoint=B, join=True).join  # it is not one of them yet
    assert parse(head_endpoint=A).heads == []  # its directory says which there are
    assert parse().head_endpoint is None


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"heads": [A]}, "needs head_endpoint"),
        ({"join": True}, "needs head_endpoint"),
        ({"heads": [A], "head_endpoint": B}, "not among the heads"),
        ({"heads": [A, "127.0.0.1:2"], "head_endpoint": A}, "tcp:host:port"),
        ({"heads": [A, "unix:/x"], "head_endpoint": A}, "tcp:host:port"),
        ({"head_endpoint": ""}, "host:port"),
        ({"head": False, "address": "h:1", "head_endpoint": A}, "only a head"),
        ({"heads": A, "head_endpoint": A}, "invalid node specification"),
    ],
)
def test_what_does_not_fit_is_refused(fields: dict[str, Any], said: str) -> None:
    with pytest.raises(SpecError, match=said):
        parse(**fields)


# --- as people write it -----------------------------------------------------------------------------------------------

WRITTEN = """{
  "num_cpus": "2",

  "labels": {"ort": "Köln"},
}
"""


def read(data: bytes, *, ends: bool) -> tuple[bytes, bytes]:
    """What is read of a pipe with that in it, and what is left. If it does not end, reading too much would hang."""
    out, into = os.pipe()
    try:
        os.write(into, data)
        if ends:
            os.close(into)
        found = read_spec(out)
        if not ends:
            os.close(into)
        return found, os.read(out, 1000)
    finally:
        os.close(out)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_file_may_be_a_specification(encoding: str, end: str) -> None:
    text, left = read(WRITTEN.replace("\n", end).encode(encoding), ends=True)
    spec = parse_spec(text)
    assert (spec.num_cpus, spec.labels, left) == (2.0, {"ort": "Köln"}, b"")


@pytest.mark.parametrize(
    "line", [b'{"num_cpus": 1}\n', b"\n", b'{"x": 1}}\n', b"nonsense\n", b'{"a": "\xff"}\n', b"{]\n"]
)
def test_no_more_than_a_programs_line_is_waited_for(line: bytes) -> None:
    if line.strip():
        assert read(line + b"rest", ends=False) == (line, b"rest")
    else:
        with pytest.raises(FtrayError, match="is missing"):
            read(line, ends=False)


def test_what_is_wrong_with_a_specification_has_a_place() -> None:
    with pytest.raises(SpecError, match="specification: line 3, column 2: there is no 'num_cpu'; did you mean"):
        parse_spec(b'{\n "head": true,\n "num_cpu": 2\n}')
    with pytest.raises(SpecError, match="invalid node specification: line 2, column 2: 'port': "):
        parse_spec(b'{\n "port": "any"}')
