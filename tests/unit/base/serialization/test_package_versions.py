"""Errors from unpickling name the packages whose versions differ between writer and reader."""

from __future__ import annotations

import importlib
import pickle
import sys
from collections.abc import Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.serialization import package_versions
from ftray.base.serialization.chunked_load import loads_chunked
from ftray.base.serialization.codec import deserialize, serialize, serialize_args, serialize_function
from ftray.base.serialization.errors import load_task_error, task_error_payload
from ftray.exceptions import SerializationError, TaskError, UnserializableException
from ftray.owner.shell.objects.refs import ObjectRef

Install = Callable[[dict[str, str]], None]
CODE = "class Gear: pass\nclass Jammed(Exception): pass\n"
NEW = {"gears.py": f"__version__ = '2.0'\n{CODE}"}
OLD = {"gears.py": "__version__ = '1.0'"}
BOTH = "gears (writer: 2.0, reader: 1.0)"


@pytest.fixture
def install(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Replaces the files that were installed before, as if this were another process."""
    path = list(sys.path)

    def replace(files: dict[str, str]) -> None:
        root = tmp_path_factory.mktemp("site")
        for name, text in files.items():
            Path(root, name).parent.mkdir(parents=True, exist_ok=True)
            Path(root, name).write_text(text)
        monkeypatch.setattr(sys, "path", [str(root), str(root / "src"), *path])
        for name in [name for name in sys.modules if name.startswith("gears")]:
            del sys.modules[name]
        package_versions.trailer_for.cache_clear()
        package_versions._imported_by.cache_clear()

    yield replace
    replace({})


def error_of(payload: bytes) -> str:
    with pytest.raises(SerializationError) as raised:
        deserialize(payload)
    return str(raised.value)


WRITERS: dict[str, Callable[[Any], bytes]] = {
    "value": lambda gear: serialize(gear).to_bytes(),
    "with buffers": lambda gear: serialize([np.ones(9), gear]).to_bytes(),
    "arguments": lambda gear: serialize_args((gear, Fraction(1)), {"k": 1}, ObjectRef).payload.to_bytes(),
    "large argument": lambda gear: serialize_args(([gear, "x" * 999],), {}, ObjectRef, 500).large[0][1].to_bytes(),
    "beside a large one": lambda gear: serialize_args((gear, ["x" * 999]), {}, ObjectRef, 500).payload.to_bytes(),
    "function": lambda gear: serialize_function(lambda: gear)[0],
    "class": lambda gear: serialize_function(type("Sub", (type(gear),), {}))[0],
}


@pytest.mark.parametrize("how", WRITERS)
def test_each_kind_of_payload_names_both_versions(install: Install, how: str) -> None:
    install(NEW)
    payload = WRITERS[how](importlib.import_module("gears").Gear())
    assert type(deserialize(payload)) is type(deserialize(payload, load=loads_chunked))
    install(OLD)
    assert BOTH in error_of(payload) and "numpy" not in error_of(payload)
    install({})
    assert "gears (writer: 2.0, reader: not installed)" in error_of(payload)
    install({"gears.py": "__version__ = '2.0'"})
    assert "versions differ" not in error_of(payload)


@pytest.mark.parametrize("old_code", ["", "raise ImportError"])
@pytest.mark.parametrize(
    ("module", "file", "metadata", "text"),
    [
        ("gears", "gears/__init__.py", "Gears-{}.dist-info/METADATA", ""),
        ("gears", "gears.py", "other-{}-py3.egg-info/top_level.txt", "gears\n"),
        ("gears.steel", "gears/steel/__init__.py", "other-{}.dist-info/RECORD", "gears/steel/__init__.py,,\n"),
        ("gears", "src/gears.py", "gears-{}.dist-info/direct_url.json", '{"dir_info": {"editable": true}}'),
    ],
)
def test_versions_come_from_metadata_too(
    install: Install, module: str, file: str, metadata: str, text: str, old_code: str
) -> None:
    install({file: CODE, metadata.format("2.0"): text})
    payload = serialize(importlib.import_module(module).Gear()).to_bytes()
    install({file: old_code, metadata.format("1.0"): text})
    assert f"{module} (writer: 2.0, reader: 1.0)" in error_of(payload)


def test_a_package_that_the_users_modules_import_is_named(install: Install) -> None:
    own = {"gears_app.py": "import gears_lib\ndef run(): pass", "gears_lib.py": "from gears import Gear"}
    install(NEW | own)
    payload, _ = serialize_function(importlib.import_module("gears_app").run)
    install(OLD | own)
    assert BOTH in error_of(payload)


def test_a_missing_module_that_a_function_captures_is_named(install: Install) -> None:
    install(NEW)
    payload = WRITERS["function"](importlib.import_module("gears"))
    install({})
    assert "gears (writer: 2.0, reader: not installed)" in error_of(payload)


def test_an_exception_that_cannot_be_rebuilt_names_both_versions(install: Install) -> None:
    install(NEW)
    payload = task_error_payload(importlib.import_module("gears").Jammed(), "f", 1, b"n")
    install(OLD)
    error = load_task_error(payload)
    assert isinstance(error, TaskError) and isinstance(error.cause, UnserializableException)
    assert BOTH in str(error) and BOTH in error.cause.why


@pytest.mark.parametrize("value", [np.ones(3), np.float32(1), {"a": (np.ones(3),)}])
def test_the_fast_path_records_the_version_of_numpy(value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    payload = serialize(value).to_bytes()
    written = np.__version__
    monkeypatch.setattr(np, "__version__", "0.1")
    assert f"numpy (writer: {written}, reader: 0.1)" in error_of(payload.replace(b"dtype", b"dtypo"))


def test_a_reader_that_knows_no_trailer_ignores_it() -> None:
    payload = serialize(np.float32(2)).to_bytes()
    assert payload.endswith(package_versions.MAGIC) and pickle.loads(payload) == 2


@pytest.mark.parametrize("value", [1, ("a", 2.0), Fraction(1, 3), list(range(99))])
def test_values_of_the_standard_library_have_no_trailer(value: Any) -> None:
    assert serialize(value).to_bytes() == pickle.dumps(value, 5)


@given(st.sampled_from([b"\x80\xff", b"\x01" + b"\xff" * 15]), st.binary())
def test_a_damaged_trailer_does_not_hide_the_error(start: bytes, rest: bytes) -> None:
    assert "can't be read back" in error_of(start + rest + package_versions.MAGIC)
