"""A class that is sent by value behaves in another process as its original does, or is refused by name."""

from __future__ import annotations

import abc
import base64
import ctypes
import pickle
import subprocess
import sys
import threading
import zlib
from typing import Any

import cloudpickle
import msgspec
import pytest
from support import script_classes
from support.processes import ROOT

from ftray.base.serialization import class_skeletons
from ftray.base.serialization.codec import deserialize, serialize
from ftray.exceptions import SerializationError

pytestmark = pytest.mark.python_build

RECEIVER = """
import pickle, sys
sys.path.append("tests")
from ftray.base.serialization.codec import deserialize, serialize

def answer(data, calls):
    try:
        value = deserialize(data)
        return serialize(value() if calls else value).to_bytes()
    except Exception as error:
        return serialize(error).to_bytes()

sys.stdout.buffer.write(pickle.dumps([answer(*each) for each in pickle.load(sys.stdin.buffer)]))
"""
POINT_AND_COLOR_OF_0_3_0 = """
eNp9Uk1v0zAYbrfuAxia0Jg4cNkFiV2irvlqDjuxnSoVVBA3ZNmxg0OdeIodth4qwaE9+baX3wuvU+0DDuTiJ0+c9/mwf+z8+rjV6x53XNiGLoJr3cxF
E7AF+U5VK8A9rehckFxRY+AW3Ktc6ZZflflcieARBveSdDvNXChhdX3/y1u3z9pS2bI24AZ2cSX8nJ0PuqwtyF23q9k3kVskV7BEPUIqzVslCAG3jy+0
rBEadzKmCc1YzkUcZpEoYhYWnI6KOOXFaBTxDKYW1jAD2XOHRtiNAWIstV5RHi3Ryh4hXOc4b/qXkDx0zwkxStuaVsIg8wVc/waoe7KhPSVfr6BdosR6
Njz9CdMlMpO+WQOTW3LbHf2TX9Rt1cUfdMgNLjfECsO/00o3IE+9pe3Z5QVM+ri+/4Rri15OzliSpVGWRXTIojBNxmychMk45DyN4zQp7qMey+H/Y+GX
Wlx7/MYdeAfBHYGHcNDBSlRMNL7th3Pa+yqwN9v44p49DPGaGLStJTWSMhTpbonxfd1VM+mvcNcaHt+O8zA4C8IXvd+f/wBULO9d
"""


def through_a_process(payloads: list[bytes], calls: bool) -> list[bytes]:
    """Has a new process load each value, call it if asked, and serialize the result or the error."""
    request = pickle.dumps([(each, calls) for each in payloads])
    return pickle.loads(subprocess.check_output([sys.executable, "-c", RECEIVER], input=request, cwd=ROOT, timeout=30))


def comparable(value: Any) -> Any:
    if isinstance(value, BaseException):
        return type(value), value.args, getattr(value, "port", None)
    return [comparable(each) for each in value] if type(value) is tuple else value


@pytest.fixture(scope="module", params=["a copy", "a copy of a copy"])
def results(request: pytest.FixtureRequest) -> dict[Any, bytes]:
    cloudpickle.register_pickle_by_value(script_classes)
    try:
        payloads = [serialize(each).to_bytes() for each in script_classes.PROBES]
    finally:
        cloudpickle.unregister_pickle_by_value(script_classes)
    if request.param == "a copy of a copy":
        payloads = through_a_process(payloads, calls=False)
    return dict(zip(script_classes.PROBES, through_a_process(payloads, calls=True), strict=True))


@pytest.mark.parametrize("probe", script_classes.PROBES)
def test_the_copy_behaves_like_the_original(results: dict[Any, bytes], probe: Any) -> None:
    assert comparable(deserialize(results[probe])) == comparable(probe())


def test_a_class_that_cannot_be_sent_is_refused_by_name() -> None:
    class Header(ctypes.Structure):
        _fields_ = (("size", ctypes.c_int),)

    class Handle(ctypes.c_int):
        pass

    class Guarded:
        lock = threading.Lock()

    for kind in (Header, Handle, Guarded):
        with pytest.raises(SerializationError, match=f"Move the class {kind.__name__} to a module"):
            serialize([kind])


@pytest.mark.skipif(not hasattr(msgspec, "StructMeta"), reason="needs a compiled metaclass that can be imported")
def test_a_compiled_metaclass_with_unknown_state_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    class Order(msgspec.Struct):
        count: int

    monkeypatch.setattr(class_skeletons.msgspec, "Struct", abc.ABC)  # as if it were another library's
    with pytest.raises(SerializationError, match="StructMeta keeps state.*Move the class Order"):
        serialize(Order)


def test_a_class_that_a_library_cannot_rebuild_is_refused_by_name() -> None:
    class Plugin(script_classes.Plugin, name="local"):
        pass

    script_classes.Plugin.names.remove("local")
    (answer,) = through_a_process([serialize(Plugin).to_bytes()], calls=False)
    error = deserialize(answer)
    assert type(error) is SerializationError and "Move the class Plugin to a module" in str(error)


def test_stored_classes_of_0_3_0_load_and_can_be_sent_on() -> None:
    stored = zlib.decompress(base64.b64decode(POINT_AND_COLOR_OF_0_3_0))
    (again,) = through_a_process([stored], calls=False)
    for point, color in map(deserialize, (again, stored)):
        assert point.x == 1 and color is type(color).ROT and color.value == 1
