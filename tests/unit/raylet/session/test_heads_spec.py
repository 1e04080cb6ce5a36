"""A node's specification: what it may say of several heads and of where the GCS keeps its journal, and how people may
write it."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from ftray.exceptions import FtrayError
from ftray.operations.node.main import read_spec
from ftray.raylet.session.spec import NodeSpec, SpecError, parse_spec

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


# --- reading it -------------------------------------------------------------------------------------------------------


def read(data: bytes) -> tuple[bytes, bytes]:
    """What is read of a pipe with that in it, and what is left. Reading too much would hang."""
    out, into = os.pipe()
    try:
        os.write(into, data)
        found = read_spec(out)
        os.close(into)
        return found, os.read(out, 1000)
    finally:
        os.close(out)


@pytest.mark.parametrize(
    "line", [b'{"num_cpus": 1}\n', b"\n", b'{"x": 1}}\n', b"nonsense\n", b'{"a": "\xff"}\n', b"{]\n"]
)
def test_no_more_than_a_programs_line_is_waited_for(line: bytes) -> None:
    if line.strip():
        assert read(line + b"rest") == (line, b"rest")
    else:
        with pytest.raises(FtrayError, match="is missing"):
            read(line)
