"""Ray modules that ftray lacks. Importing one raises an error that suggests an alternative.

Role: the import system calls `find` only when it found no module of that name, so an entry below has no effect once the
module exists. This module is not loaded before that call.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

_CLIENT = '`ftray.init("ftray://HOST:PORT")` connects to a cluster from any machine, with the usual API'
_DEBUGGER = "`breakpoint()` works in tasks and actors, and `ftray debug` attaches to it"
_LIBRARY = "it is a library on top of Ray Core, and ftray replaces only Ray Core"
_UNDER_ALIAS = "a program that imports it from an installed Ray runs on ftray with `ftray run`"

ABSENT = {
    "ftray.util.collective": f"use torch.distributed or MPI between your actors; {_UNDER_ALIAS}",
    "ftray.util.tracing": "`ftray timeline` shows what ran when",
    "ftray.util.rpdb": _DEBUGGER,
    "ftray.util.iter": "use a generator task, which yields its references one by one",
    "ftray.util.client": _CLIENT,
    "ftray.util.pdb": _DEBUGGER,
    "ftray.util.ray_debugpy": _DEBUGGER,
    "ftray.internal": "an object is freed with its last reference, and `ftray memory` lists those that remain",
    "ftray.workflow": "run a graph of `ftray.dag`, with `checkpoint=True` for the results that must last",
    "ftray.experimental.channel": "pass references between actors, or use `ftray.util.queue`",
    "ftray.experimental.collective": "use torch.distributed or MPI between your actors",
    "ftray.data": f"{_LIBRARY}; {_UNDER_ALIAS}, and `ftray.util.dask` runs Dask's data frames and arrays",
    "ftray.train": f"{_LIBRARY}; {_UNDER_ALIAS}",
    "ftray.tune": f"{_LIBRARY}; {_UNDER_ALIAS}",
    "ftray.serve": f"{_LIBRARY}; {_UNDER_ALIAS}",
    "ftray.rllib": f"{_LIBRARY}; {_UNDER_ALIAS}",
    "ftray.air": f"{_LIBRARY}; {_UNDER_ALIAS}",
    "ftray.llm": _LIBRARY,
}
"""Module name -> suggested alternative."""


_LANGUAGES = "tasks and actors are Python; call other languages from them"
_TENSORS = "tensors travel through the object store; use torch.distributed to send them between GPUs"
_DIRECT_TRANSPORT = (
    "RDTManager", "TensorTransportManager", "TensorTransportMetadata", "CommunicatorMetadata", "wait_tensor_freed",
    "register_tensor_transport", "register_nixl_memory", "deregister_nixl_memory", "register_nixl_memory_pool",
    "set_nixl_cuda_stream", "set_target_for_ref", "set_target_device_for_ref",
)  # fmt: skip
ABSENT_NAMES = {
    **dict.fromkeys(("ftray.client", "ftray.ClientBuilder", "ftray.util.connect", "ftray.util.disconnect"), _CLIENT),
    **{f"ftray.{name}": _LANGUAGES for name in ("Language", "java_function", "java_actor_class", "cpp_function")},
    **{f"ftray.experimental.{name}": _TENSORS for name in _DIRECT_TRANSPORT},
    "ftray.experimental.set_resource": "a node's resources are fixed at its start; reserve some in a placement group",
    "ftray.util.get_node_instance_id": "give nodes `labels`, and read them with `get_node_labels()` of the context",
}
"""Ray's functions and classes that ftray lacks, each with advice on what to use instead."""


def find(name: str) -> None:
    """Handles a failed module lookup. Raises ModuleNotFoundError if an import names a module in `ABSENT`."""
    advice = ABSENT.get(name)
    # importlib.util.find_spec() only probes, and must return None.
    asked = sys._getframe(3).f_code.co_name == "find_spec"
    if advice is not None and not asked:
        # `name` is not set: otherwise `from ftray import data` would replace this message with its own.
        raise ModuleNotFoundError(f"ftray has no {name.removeprefix('ftray.')!r}: {advice}")


def attribute(package: str, name: str) -> Any:
    """Resolves a missing package attribute to a module, if that module does exist. Raises AttributeError."""
    if f"{package}.{name}" in ABSENT:
        try:
            return importlib.import_module(f"{package}.{name}")
        except ImportError as error:
            raise AttributeError(str(error)) from None
    if (advice := ABSENT_NAMES.get(f"{package}.{name}")) is not None:
        raise AttributeError(f"{package} has no {name!r}: {advice}") from None
    raise AttributeError(f"module {package!r} has no attribute {name!r}") from None
