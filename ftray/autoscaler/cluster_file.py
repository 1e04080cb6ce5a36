"""Reads and checks a cluster file; docs/reference/autoscaling.md and ssh.md list its keys.

Role: shell only in `read_cluster_file`. Every error names the key, or the line of invalid TOML. A provider's settings
are checked against its `Options` and `NodeOptions`, so a provider needs no parser of its own.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec
from msgspec import inspect

from ftray.autoscaler import providers
from ftray.autoscaler.spec import ClusterSpec, FilePath, MovedActors, NodeType
from ftray.autoscaler.ssh_hosts import Host, HostSettings, SshCluster, SshTable
from ftray.base.user_input.files import Path, UserFileError, error_at, suggest_names
from ftray.base.user_input.sizes import parse_size
from ftray.base.user_input.toml import TomlDocument
from ftray.base.wire.endpoints import split_advertised
from ftray.base.wire.placement import NODE_ID_LABELS
from ftray.base.wire.text import is_text
from ftray.exceptions import FtrayError
from ftray.raylet.memory.logic.victims import STORE_BYTES_MIN
from ftray.raylet.scheduling.resources import CPU, GPU, MEMORY, parse_resources
from ftray.raylet.session.spec import SpecError, endpoints_of

FILE_BYTES_MAX = 1 << 20
NODE_TYPES_MAX = 256
NODES_MAX = 100_000
ENTRIES_MAX = 256
"""The most resources, and the most labels, that one node type may have."""
TEXT_LENGTH_MAX = 1024
"""The longest name of a resource, and the longest key or value of a label."""
DEPTH_MAX = 32
HEAD_COUNTS = (1, 3, 5)

_CLUSTER_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")
_TYPE_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?")
_BUILT_IN = {"cpu": CPU, "cpus": CPU, "num_cpus": CPU, "gpu": GPU, "gpus": GPU, "num_gpus": GPU, "memory": MEMORY}
_RAY_KEYS = {
    "cluster_name": "name", "min_workers": "min_nodes", "max_workers": "max_nodes", "node_config": "provider",
    "available_node_types": "node_types", "idle_timeout_minutes": "idle_timeout_s",
}  # fmt: skip
_SSH_HEAD_OPTIONS = {
    "num_cpus": "num-cpus", "object_store_memory": "object-store-memory", "dashboard": "include-dashboard",
    "dashboard_host": "dashboard-host", "dashboard_port": "dashboard-port",
}  # fmt: skip
_TYPE_WORDS = {"object": "a table", "array": "a list", "str": "a string", "int": "an integer", "float": "a number"}

_Count = Annotated[int, msgspec.Meta(ge=0, le=NODES_MAX)]
_Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]
_Text = Annotated[str, msgspec.Meta(min_length=1, max_length=TEXT_LENGTH_MAX)]


class ClusterFileError(FtrayError):
    """A cluster file cannot be read, or has a mistake."""


class Head(msgspec.Struct, kw_only=True, frozen=True):
    """The heads that `ftray up` starts, or with `address` the existing ones that it uses."""

    address: _Text | None = None
    count: int = 1
    host: _Text = "127.0.0.1"
    advertise: _Text | None = None
    port: _Port | None = None
    """The port of the first head; the others take the following ones. 0 takes any free ports."""
    num_cpus: float = 0
    object_store_memory: int | None = None
    gcs_dir: FilePath | None = None
    dashboard: bool | None = None
    dashboard_host: _Text | None = None
    dashboard_port: _Port | None = None
    tls_dir: FilePath | None = None


class ClusterFile(msgspec.Struct, frozen=True):
    spec: ClusterSpec
    head: Head
    ssh: SshCluster | None = None
    """The listed hosts. With them there is no autoscaler, and `spec` has only the name."""


class _Top(msgspec.Struct, kw_only=True):
    name: str = "default"
    max_nodes: _Count | None = None
    idle_timeout_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    join_timeout_s: Annotated[float, msgspec.Meta(gt=0)] | None = None
    move_idle_actors: MovedActors = "lossless"
    provider: dict[str, Any] = {}
    head: dict[str, Any] = {}
    ssh: dict[str, Any] | None = None
    node_types: dict[str, dict[str, Any]] = {}


class _Type(msgspec.Struct, kw_only=True):
    resources: dict[str, Any]
    labels: dict[str, str] = {}
    min_nodes: _Count = 0
    max_nodes: _Count | None = None
    object_store_memory: Any = None
    provider: dict[str, Any] = {}


def read_cluster_file(path: str | os.PathLike[str]) -> ClusterFile:
    """Raises ClusterFileError."""
    path = os.fspath(path)
    try:
        with open(path, "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        folder = os.path.dirname(os.path.abspath(path))
    except OSError as error:
        raise ClusterFileError(f"cannot read the cluster file {path}: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ClusterFileError(f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB, the limit for a cluster file")
    try:
        return parse_cluster_file(data, folder)
    except UserFileError as error:
        hint = ". A cluster file is TOML, not YAML or JSON" if path.endswith((".yaml", ".yml", ".json")) else ""
        raise ClusterFileError(f"{path}: {error}{hint}") from None


def read_autoscaling_spec(path: str | os.PathLike[str]) -> ClusterSpec:
    """Reads a cluster file for a head that is to run the autoscaler. Raises ClusterFileError."""
    file = read_cluster_file(path)
    if file.ssh is not None:
        raise ClusterFileError(f"{os.fspath(path)} lists hosts, and no node types to scale: give it to `ftray up`")
    return file.spec


def parse_cluster_file(data: bytes, folder: str) -> ClusterFile:
    """Relative paths start at `folder`. Raises UserFileError."""
    return _Reader(TomlDocument(data), folder).read()


class _Reader:
    def __init__(self, document: TomlDocument, folder: str) -> None:
        self._document = document
        self._folder = folder

    def read(self) -> ClusterFile:
        self._check_plain((), self._document.value)
        top = self._table((), self._document.value, _Top)
        if not _CLUSTER_NAME.fullmatch(top.name):
            raise error_at(("name",), "use up to 40 lowercase letters, digits and inner hyphens")
        if top.ssh is not None:
            return self._with_hosts(top, top.ssh)
        options = dict(top.provider)
        provider = options.pop("type", "local")
        if provider not in providers.NAMES:
            known = suggest_names(str(provider), providers.NAMES)
            if provider == "ssh":
                known = '. List the machines in a table [ssh] instead, as hosts = ["a", "b"]'
            raise error_at(("provider", "type"), f"there is no provider {provider!r}{known}")
        module = providers.module_of(provider)
        options = self._options(("provider",), options, module.Options, also=("type",))
        if not top.node_types:
            example = "[node_types.worker] with resources = { CPU = 4 } and max_nodes = 10"
            raise error_at(("node_types",), f"there is no node type: add one, such as {example}")
        if len(top.node_types) > NODE_TYPES_MAX:
            raise error_at(("node_types",), f"the limit is {NODE_TYPES_MAX} node types")
        types = tuple(
            self._node_type(name, table, top.max_nodes, module.NodeOptions) for name, table in top.node_types.items()
        )
        if (implied := getattr(module, "implied_labels", None)) is not None:
            settings = msgspec.convert(options, module.Options)
            types = tuple(msgspec.structs.replace(x, labels=implied(settings, x) | x.labels) for x in types)
        needed = sum(each.min_nodes for each in types)
        if top.max_nodes is not None and needed > top.max_nodes:
            raise error_at(("max_nodes",), f"{top.max_nodes} is below the sum of all min_nodes, {needed}")
        timeouts = {"idle_timeout_s": top.idle_timeout_s, "join_timeout_s": top.join_timeout_s}
        spec = ClusterSpec(
            name=top.name,
            node_types=types,
            provider=provider,
            provider_options=options,
            max_nodes=top.max_nodes,
            move_idle_actors=top.move_idle_actors,
            **{key: value for key, value in timeouts.items() if value is not None},
        )
        return ClusterFile(spec, self._head(top.head))

    def _node_type[T: msgspec.Struct](
        self, name: str, table: dict[str, Any], limit: int | None, options: type[T]
    ) -> NodeType:
        path = ("node_types", name)
        if name.lower() == "head":
            raise error_at(path, "this name is reserved: describe the heads in [head]")
        if not _TYPE_NAME.fullmatch(name):
            raise error_at(path, "a node type's name has up to 63 letters, digits, and inner '-', '_' or '.'")
        given = self._table(path, table, _Type)
        maximum = limit if given.max_nodes is None else given.max_nodes
        if maximum is None:
            raise error_at(path, "max_nodes is missing: set it here, or at the top of the file for all types")
        if given.min_nodes > maximum:
            raise error_at((*path, "min_nodes"), f"{given.min_nodes} is above max_nodes, {maximum}")
        resources = self._offer(path, given)
        if not resources:
            raise error_at((*path, "resources"), "a node needs a resource to offer, such as { CPU = 4 }")
        return NodeType(
            name=name,
            resources=resources,
            labels=given.labels,
            min_nodes=given.min_nodes,
            max_nodes=maximum,
            object_store_bytes=self._store_size(path, table),
            options=self._options((*path, "provider"), given.provider, options),
        )

    def _offer(self, path: Path, given: _Type | HostSettings) -> dict[str, float]:
        """Checks a node's labels and resources, and returns the resources."""
        for key, entries in (("resources", given.resources), ("labels", given.labels)):
            if len(entries) > ENTRIES_MAX:
                raise error_at((*path, key), f"the limit is {ENTRIES_MAX} entries")
        for key, value in given.labels.items():
            if key.startswith("ftray.io/") or key in NODE_ID_LABELS:
                raise error_at((*path, "labels", key), "this label is reserved: ftray sets it")
            if not key.strip() or max(len(key), len(value)) > TEXT_LENGTH_MAX:
                reason = f"a label needs a key, and its key and value have at most {TEXT_LENGTH_MAX} characters"
                raise error_at((*path, "labels", key), reason)
        resources: dict[str, float] = {}
        for key, amount in given.resources.items():
            resources |= self._resource((*path, "resources", key), key, amount)
        return resources

    def _resource(self, path: Path, name: str, amount: Any) -> dict[str, float]:
        if _BUILT_IN.get(name.lower(), name) != name:
            raise error_at(path, f"write {_BUILT_IN[name.lower()]}, or tasks will not find this resource")
        if name == "object_store_memory":
            raise error_at(path, "this is not a resource: move it out of resources, into the node type")
        if name.startswith("node:") or len(name) > TEXT_LENGTH_MAX:
            raise error_at(path, f"a name has at most {TEXT_LENGTH_MAX} characters, and 'node:' is reserved")
        if name == MEMORY:
            amount = self._size(path, amount)
        amount = self._value(path, amount, Annotated[float, msgspec.Meta(ge=0)])
        with self._blaming(path):
            if name in (CPU, GPU, MEMORY):
                return parse_resources(*(amount if name == each else None for each in (CPU, GPU, MEMORY)))
            return parse_resources(resources={name: amount})

    def _head(self, table: dict[str, Any]) -> Head:
        path = ("head",)
        head = self._table(path, {**table, "object_store_memory": self._store_size(path, table)}, Head)
        if head.count not in HEAD_COUNTS:
            raise error_at((*path, "count"), f"a cluster has 1, 3 or 5 heads, not {head.count}")
        self._resource((*path, "num_cpus"), CPU, head.num_cpus)
        for key, port in (("port", head.port), ("dashboard_port", head.dashboard_port)):
            if port and port + head.count > 65536:
                raise error_at((*path, key), f"{head.count} heads need {head.count} consecutive ports below 65536")
        if head.advertise:
            with self._blaming((*path, "advertise")):
                if split_advertised(head.advertise)[1]:
                    raise ValueError("give only a host; the heads advertise the ports that they listen on")
        if head.address:
            with self._blaming((*path, "address")):
                if head.address != "auto":
                    endpoints_of(head.address)
            for key in table:
                if key not in ("address", "tls_dir"):
                    raise error_at((*path, key), "with address, no head is started: remove one of the two keys")
        return head

    def _with_hosts(self, top: _Top, table: dict[str, Any]) -> ClusterFile:
        for key in self._document.value:
            if key not in ("name", "ssh", "head"):
                raise error_at((key,), "this key is for the autoscaler, and a file with [ssh] has fixed hosts")
        head = self._head(top.head)
        for key in top.head:
            if key not in ("count", "tls_dir", *_SSH_HEAD_OPTIONS):
                raise error_at(("head", key), "with [ssh], a head uses its host's address, node_port and directory")
        given = self._table(("ssh",), table, SshTable)
        shared = self._host_settings(("ssh",), table, given)
        hosts: dict[str, Host] = {}
        for index, entry in enumerate(given.hosts):
            path = ("ssh", "hosts", index)
            host = self._host(path, {"host": entry} if isinstance(entry, str) else entry, shared)
            if hosts.setdefault(host.key, host) is not host:
                raise error_at(path, f"{host.host} is listed twice")
        count = head.count if "count" in top.head or len(hosts) < 3 else 3
        if count > len(hosts):
            raise error_at(("head", "count"), f"{count} heads need {count} hosts, and the file lists {len(hosts)}")
        options = {option: str(getattr(head, key)) for key, option in _SSH_HEAD_OPTIONS.items() if key in top.head}
        ssh = SshCluster(hosts=tuple(hosts.values()), packages=given.packages, head_count=count, head_options=options)
        return ClusterFile(ClusterSpec(name=top.name, node_types=()), head, ssh)

    def _host(self, path: Path, table: dict[str, Any], shared: dict[str, Any]) -> Host:
        host = self._table(path, table, Host)
        with self._blaming((*path, "address")):
            if host.address and split_advertised(host.address)[1]:
                raise ValueError("give only a name or an IP address; the port is node_port")
        own = self._host_settings(path, table, host)
        merged = {key: shared.get(key, {}) | own.get(key, {}) for key in ("resources", "labels", "env")}
        return msgspec.structs.replace(host, **(shared | own | merged))

    def _host_settings(self, path: Path, table: dict[str, Any], given: HostSettings) -> dict[str, Any]:
        """The settings that the table has, converted."""
        values = msgspec.structs.asdict(given)
        # An amount of 0 stays, since a host offers all that it has by default.
        values["resources"] = dict.fromkeys(given.resources, 0.0) | self._offer(path, given)
        values["object_store_memory"] = self._store_size(path, table)
        return {key: values[key] for key in HostSettings.__struct_fields__ if key in table}

    def _store_size(self, path: Path, table: dict[str, Any]) -> int | None:
        if "object_store_memory" not in table:
            return None
        return self._size((*path, "object_store_memory"), table["object_store_memory"])

    def _size(self, path: Path, value: Any) -> int:
        with self._blaming(path):
            size = parse_size(str(int(value) if isinstance(value, float) else value))
            if not STORE_BYTES_MIN <= size < 1 << 60:
                raise ValueError(f'{size:,} bytes is outside the range of 1 MiB to 1 EiB: write a size such as "4GB"')
            return size

    # --- tables and values of any type --------------------------------------------------------------------------------

    def _options[T: msgspec.Struct](
        self, path: Path, table: dict[str, Any], kind: type[T], also: tuple[str, ...] = ()
    ) -> dict[str, Any]:
        """The given settings, converted. Defaults stay with the provider."""
        converted = msgspec.to_builtins(self._table(path, table, kind, also))
        return {key: converted[key] for key in table if key in converted}

    def _table[T: msgspec.Struct](
        self, path: Path, table: dict[str, Any], kind: type[T], also: tuple[str, ...] = ()
    ) -> T:
        table = self._resolved(path, table, inspect.type_info(kind), also)
        fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
        values = {key: self._value((*path, key), value, fields[key].type) for key, value in table.items()}
        for key, field in fields.items():
            if field.required and key not in table:
                raise error_at(path, f"{key} is missing")
        try:
            return kind(**{fields[key].name: value for key, value in values.items()})
        except (TypeError, ValueError) as error:  # From `__post_init__`, whose message should name the key.
            named = next((word for word in re.findall(r"\w+", str(error)) if word in table), None)
            raise error_at((*path, named) if named else path, str(error)) from None

    def _resolved(self, path: Path, value: Any, kind: inspect.Type, also: tuple[str, ...] = ()) -> Any:
        """The value with absolute paths. Rejects unknown keys, at any depth."""
        if isinstance(kind, inspect.UnionType):
            for each in kind.types:
                value = self._resolved(path, value, each)
        elif isinstance(kind, inspect.Metadata):
            if (kind.extra or {}).get("path") and isinstance(value, str):
                return self._absolute_path(path, value)
            return self._resolved(path, value, kind.type)
        elif isinstance(kind, inspect.StructType) and isinstance(value, dict):
            return self._resolved_table(path, value, kind, also)
        elif isinstance(kind, inspect.DictType) and isinstance(value, dict):
            return {key: self._resolved((*path, key), each, kind.value_type) for key, each in value.items()}
        elif isinstance(kind, inspect.CollectionType) and isinstance(value, list):
            return [self._resolved((*path, index), each, kind.item_type) for index, each in enumerate(value)]
        return value

    def _resolved_table(
        self, path: Path, table: dict[str, Any], kind: inspect.StructType, also: tuple[str, ...]
    ) -> dict[str, Any]:
        known = {field.encode_name: field.type for field in kind.fields}
        for key in table:
            if key not in known:
                raise error_at((*path, key), _unknown(key, [*also, *known], top=not path))
        return {key: self._resolved((*path, key), each, known[key]) for key, each in table.items()}

    def _absolute_path(self, path: Path, value: str) -> str:
        """Resolves a file name against the folder of the cluster file."""
        resolved = os.path.normpath(os.path.join(self._folder, os.path.expanduser(value)))
        if not value.strip() or not is_text(resolved):
            raise error_at(path, f"{resolved if value.strip() else value!r} is empty or not valid UTF-8")
        return resolved

    def _value(self, path: Path, value: Any, kind: Any) -> Any:
        try:
            converted = msgspec.convert(value, kind, strict=False)
        except msgspec.ValidationError as error:
            reason, _, inner = str(error).partition(" - at `$")
            if inner.startswith("[...]"):  # msgspec does not name the keys of a dict.
                path = (*path, *next(([key] for key in value if not _is_valid({key: value[key]}, kind)), ()))
            else:
                steps = re.findall(r"\.(\w+)|\[(\d+)\]", inner.partition("[...]")[0])
                path = (*path, *(name or int(index) for name, index in steps))
            reason = re.sub(r"`(\w+)(?: \| null)?`", lambda match: _TYPE_WORDS.get(match[1], match[1]), reason)
            raise error_at(path, reason[:1].lower() + reason[1:]) from None
        if isinstance(converted, float | int):  # It may have been quoted.
            self._check_plain(path, converted)
        return converted

    def _check_plain(self, path: Path, value: Any) -> None:
        """Rejects what TOML allows, but neither the GCS nor a command line can hold."""
        if len(path) > DEPTH_MAX:
            raise error_at(path[:4], f"tables and lists are nested more than {DEPTH_MAX} deep")
        if isinstance(value, dict | list):
            for key, each in value.items() if isinstance(value, dict) else enumerate(value):
                self._check_plain((*path, key), key)
                self._check_plain((*path, key), each)
        elif isinstance(value, str):
            if "\0" in value:
                raise error_at(path, "text cannot contain a NUL character")
        elif not isinstance(value, int | float):
            raise error_at(path, "put a date or time in quotes")
        elif abs(value) >= 1 << 63 or math.isnan(value):
            raise error_at(path, "expected a finite number below 2**63")

    @contextlib.contextmanager
    def _blaming(self, path: Path) -> Iterator[None]:
        try:
            yield
        except (ValueError, SpecError) as error:
            raise error_at(path, str(error)) from None


def _is_valid(value: Any, kind: Any) -> bool:
    try:
        msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError:
        return False
    return True


def _unknown(key: str, known: list[str], top: bool) -> str:
    if not top and key in ("name", "idle_timeout_s", "join_timeout_s", "max_nodes"):
        return "this key belongs at the top of the file, before the first [table]"
    if top and key == "hosts":
        return "this key belongs in the table [ssh]"
    if "node_port" in known and key in ("user", "port"):
        return "write a host as USER@NAME or ssh://USER@NAME:PORT; the port of its node is node_port"
    if not known:
        return "unknown key: this table has no settings"
    return f"unknown key{suggest_names(_RAY_KEYS.get(key, key[:80]), known)}"
