"""What a node is told when it is started, checked and completed.

Role: what was left out is filled in by what this process may have of its machine (`machine.py`). The specification is
one line of JSON on the standard input of `python -m ftray.raylet.main`; ARCHITECTURE.md and `NodeSpec` say what may be
in it.

Rejected: command-line arguments (the token would be in everybody's `ps`).
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ftray import system
from ftray.exceptions import FtrayError
from ftray.raylet.forking import WORKER_ENTRY, WORKER_START
from ftray.raylet.gpus import NO_GPUS, Gpus, find_gpus
from ftray.raylet.machine import mapping_limit, memory_limit, usable_cpus
from ftray.scheduling.resources import parse_resources
from ftray.wire.endpoints import split_advertised
from ftray.wire.paths import received

TOKEN_BYTES = 32
STORE_SHARE = 0.3
"""The part of the memory that the object store may use."""
STORE_BYTES_MIN = 1 << 20
HEAP_SHARE = 0.6
"""The part of the memory that tasks may ask for."""


class SpecError(FtrayError):
    """The node's specification is wrong."""


class NodeSpec(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """See the module. What is None is found out or has a default."""

    head: bool = True
    address: str | None = None
    """The GCS endpoints of the cluster to join, `host:port`, separated by commas."""
    num_cpus: float | None = None
    num_gpus: float | None = None
    memory: float | None = None
    """Bytes that tasks may ask for."""
    resources: dict[str, float] | None = None
    labels: dict[str, str] | None = None
    object_store_bytes: int | None = None
    session_root: str | None = None
    host: str | None = "127.0.0.1"
    """Where to listen. None, for a node that joins: where the other members reach this machine."""
    advertise: str | None = None
    """The `HOST` or `HOST:PORT` that others use, where it is not the one that is listened on."""
    port: int | None = None
    """TCP port of the node, and of the GCS of a head; 0 is any. None: of a head that nobody joins; any, if it is
    none."""
    heads: list[str] = []
    """All heads of a cluster with several, as `tcp:host:port`, this one among them; of a cluster to be joined, if
    `join`. Empty for a head that goes on with what its `gcs_dir` says."""
    head_endpoint: str | None = None
    """Which of the heads this one is; None for the only head of its cluster."""
    join: bool = False
    """This head is a new one for a cluster that runs: it waits to be added (`ftray heads add`)."""
    gcs_dir: str | None = None
    """Where the GCS keeps its journal. Without it in the session, and it ends with the node."""
    join_timeout_ms: float | None = None
    """How long the node may take to become a member of its cluster."""
    lifeline: bool = False
    """End when standard input does; and at once, without giving workers time."""
    token: str | None = None
    """Hex."""
    config: dict[str, Any] = {}
    fsync: bool | None = None
    """Whether GCS writes survive a power cut; by default, if others can join."""
    worker_entry: str = WORKER_ENTRY
    worker_start: str = WORKER_START
    """What a forked worker calls, and with which struct (tests put their own here)."""
    hooks: list[tuple[str, str]] = []
    """Functions, `module:name`, and a text for each with which it is called before anything of the node is made: how
    the chaos harness puts faults into connections and disks. Workers inherit what they do."""


def run_hooks(hooks: Iterable[tuple[str, str]]) -> None:
    """Calls those of `NodeSpec.hooks`. Raises SpecError for what is no function."""
    for name, text in hooks:
        module, _, function = name.partition(":")
        try:
            hook = getattr(importlib.import_module(module), function)
        except (ImportError, AttributeError, ValueError) as error:
            raise SpecError(f"the hook {name!r} can't be called: {error}") from None
        hook(text)


def goes_on(data: bytes) -> bool:
    """Whether a specification is not complete at the end of this line: programs write it on one, people on several."""
    if b"\0" in data:
        return True  # UTF-16, which no program writes here: so it is a file, and has an end
    text = data.decode("utf-8-sig", "replace")
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return bool(text.strip()) and not text[error.pos :].strip()
    except (ValueError, RecursionError):
        pass
    return False


def parse_spec(line: bytes) -> NodeSpec:
    """The specification in a line of JSON, or in a file that a person has written. Raises SpecError."""
    try:
        spec = msgspec.json.decode(line, type=NodeSpec)
    except (ValueError, RecursionError):
        from ftray.wire.user_files import Document, UserFileError

        try:
            spec = Document(line).read_as(NodeSpec)
        except UserFileError as error:
            raise SpecError(f"the specification of the node is wrong: {error}") from None
    spec.session_root = received(spec.session_root) if spec.session_root else None
    spec.gcs_dir = received(spec.gcs_dir) if spec.gcs_dir else None
    if not spec.head and not spec.address:
        raise SpecError("a node that is no head needs the address of one: host:port")
    if spec.address:
        endpoints_of(spec.address)
    if spec.advertise:
        try:
            split_advertised(spec.advertise)
        except ValueError as error:
            raise SpecError(f"advertise: {error}") from None
    if (spec.heads or spec.join) and spec.head_endpoint is None:
        raise SpecError("one of several heads must be told which one it is: head_endpoint")
    if not spec.head and spec.head_endpoint is not None:
        raise SpecError("a node that is no head can't be one of several")
    for endpoint in (*spec.heads, *([spec.head_endpoint] if spec.head_endpoint is not None else [])):
        if endpoints_of(endpoint) != [endpoint] or not endpoint.startswith("tcp:"):
            raise SpecError(f"{endpoint!r} is not the endpoint of a head: it must be tcp:host:port")
    if spec.head_endpoint is not None and spec.heads and not spec.join and spec.head_endpoint not in spec.heads:
        raise SpecError(f"this head, {spec.head_endpoint}, is not among the heads: {', '.join(spec.heads)}")
    return spec


def token_of(spec: NodeSpec, environ: Mapping[str, str]) -> bytes:
    """The cluster token: given, from FTRAY_TOKEN, or, for a head, a new one. Raises SpecError."""
    text = spec.token or environ.get("FTRAY_TOKEN", "")
    if not text:
        if spec.head:
            return system.urandom(TOKEN_BYTES)
        raise SpecError("joining a cluster needs its token: set FTRAY_TOKEN to what is in the head's token file")
    try:
        return bytes.fromhex(text.strip())
    except ValueError:
        raise SpecError("the cluster token must be hexadecimal, as in the head's token file") from None


def endpoints_of(address: str) -> list[str]:
    """`host:port,host:port` as endpoints; what is an endpoint already stays. Raises SpecError."""
    found = []
    for part in address.split(","):
        part = part.strip()
        if part.startswith(("tcp:", "unix:")):
            found.append(part)
            continue
        host, _, port = part.rpartition(":")
        if not host or not port.isdigit() or int(port) > 65535:
            raise SpecError(f"{part!r} is not the address of a head: it must be host:port")
        found.append(f"tcp:{host}:{port}")
    return found


def store_bytes_of(spec: NodeSpec) -> int:
    """The size of the object store. Raises SpecError."""
    if spec.object_store_bytes is None:
        return max(int(mapping_limit().limit_bytes * STORE_SHARE), STORE_BYTES_MIN)
    if spec.object_store_bytes < STORE_BYTES_MIN:
        raise SpecError(f"object_store_memory={spec.object_store_bytes}: the least is {STORE_BYTES_MIN}")
    limit = mapping_limit()
    if spec.object_store_bytes > limit.limit_bytes:
        raise SpecError(
            f"object_store_memory={spec.object_store_bytes}: {limit.where} has {limit.limit_bytes} bytes in all; "
            "writing beyond them would end the writer"
        )
    return spec.object_store_bytes


def gpus_of(spec: NodeSpec, environ: Mapping[str, str]) -> Gpus:
    """The GPUs of the node. Raises SpecError."""
    try:
        return find_gpus(environ, spec.num_gpus)
    except ValueError as error:
        raise SpecError(str(error)) from None


def resources_of(spec: NodeSpec, gpus: Gpus = NO_GPUS) -> dict[str, float]:
    """What the node has. Raises SpecError."""
    cpus = spec.num_cpus if spec.num_cpus is not None else usable_cpus()
    memory = spec.memory if spec.memory is not None else int(memory_limit().limit_bytes * HEAP_SHARE)
    try:
        num_gpus = spec.num_gpus if spec.num_gpus is not None else len(gpus.ids) or None
        resources = dict(spec.resources or {})
        if num_gpus and gpus.model:
            resources.setdefault(f"accelerator_type:{gpus.model}", 1)
        return parse_resources(cpus, num_gpus, memory, resources)
    except (TypeError, ValueError) as error:
        raise SpecError(f"the resources of the node are wrong: {error}") from None
