"""The import rules of the project, checked on the syntax tree.

- *Purity*: a logic module imports nothing that can do I/O, read a clock or draw randomness, and none of our shells.
- *Layers*: each package imports only the packages that the table allows. This includes imports inside functions and
  under `if TYPE_CHECKING:`.
- *No cycles*: the imports between packages and sub-packages form no cycle. Neither do those between modules, also
  if they are inside functions. Only imports for types may: public classes name each other in their signatures.

Rejected: checking `sys.modules` after an import. It blames a package for the imports of its libraries, and misses
imports inside functions.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from importlib.util import resolve_name
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]

IMPURE = frozenset(
    ("trio", "socket", "time", "random", "os", "threading", "select", "subprocess", "signal", "asyncio", "logging")
)
IMPORT_BY_NAME = re.compile(r"\b(?:import_module|load)\(([^()]*)\)")
"""A call that imports the modules that its arguments name."""
DEFINITION = re.compile(r"\n(?:def |class |@)")

# Packages and single modules whose code is logic, and shells inside them. Elsewhere, a module whose docstring gives its
# role as logic or pure is held to the same, but that it may log, and name types of shells.
LOGIC = (
    "ftray.owner.references",
    "ftray.owner.tasks",
    "ftray.owner.lineage",
    "ftray.features.succession.logic",
    "ftray.raylet.memory.logic",
    "ftray.owner.tasks.heap_estimates",
    "ftray.features.durable.log",
    "ftray.raylet.scheduling",
    "ftray.store",
    "ftray.gcs.state",
    "ftray.gcs.history",
    "ftray.raylet.waits",
    "ftray.base.wire.wait_messages",
    "ftray.base.wire.wait_queries",
    "ftray.features.durable.replication",
    "ftray.base.requirements",
    "ftray.runtime_env",
    "ftray.base.user_input",
    "ftray.base.wire.durable_calls",
    "ftray.base.wire.fence_messages",
    "ftray.base.wire.frames",
    "ftray.base.wire.group_messages",
    "ftray.base.wire.state_replica_messages",
    "ftray.base.wire.lease_messages",
    "ftray.base.wire.liveness_messages",
    "ftray.base.wire.node_messages",
    "ftray.base.wire.owner_messages",
    "ftray.base.wire.peer_messages",
    "ftray.base.wire.process_endpoints",
    "ftray.base.wire.progress_queries",
    "ftray.base.wire.store_messages",
    "ftray.base.wire.task_messages",
    "ftray.base.wire.handshake",
    "ftray.base.wire.tokens",
    "ftray.base.wire.head_messages",
    "ftray.base.wire.messages",
    "ftray.base.wire.values",
    "ftray.base.wire.placement",
    "ftray.base.wire.domains",
    "ftray.chaos.checkers",
)
SHELLS_IN_LOGIC_PACKAGES = (
    "ftray.features.durable.replication.directory",
    "ftray.features.durable.replication.part_stream",
    "ftray.features.durable.replication.repair",
    "ftray.features.durable.replication.shell",
    "ftray.store.arena",
    "ftray.store.arena_locks",
    "ftray.store.containers",
    "ftray.store.private_maps",
    "ftray.store.same_machine",
    "ftray.store.scoreboard",
    "ftray.store.spill_io",
)

LEAVES = (
    "ftray.base.ids",
    "ftray.base.config",
    "ftray.exceptions",
    "ftray.base.backoff",
    "ftray.base.holds",
    "ftray.base.inert_pickles",
    "ftray.base.hash_seed",
    "ftray.base.fatal_work",
    "ftray.base.token_variables",
)
SYSTEM = "ftray.base.system"
PORTABILITY = "ftray.base.portability"
CLIENT_TRANSPORT = "ftray.operations.client.transport"
ATOMIC_FILES = "ftray.base.atomic_files"
MASKING = "ftray.base.masking"
PRIVATE_FILES = "ftray.base.private_files"
CORE = (
    *LEAVES,
    SYSTEM,
    "ftray.base.requirements",
    "ftray.runtime_env",
    "ftray.base.wire",
    "ftray.owner.references",
    "ftray.raylet.scheduling",
    "ftray.store",
    "ftray.gcs",
    "ftray.gcs.history",
    "ftray.features.durable.replication",
    ATOMIC_FILES,
    "ftray.base.user_input",
    "ftray.features.succession.logic",
    "ftray.base.preload",
    "ftray.raylet.waits",
    "ftray.owner.tasks",
    "ftray.owner.lineage",
    "ftray.raylet.memory.logic",
    "ftray.features.durable.log",
    "ftray.owner.tasks.heap_estimates",
    "ftray.driver.projects",
    PORTABILITY,
    "ftray.base.import_lock",
    PRIVATE_FILES,
    MASKING,
)
BELOW_API = (
    *CORE,
    "ftray.base.serialization",
    "ftray.raylet.session",
    "ftray.autoscaler",
    "ftray.raylet",
    "ftray.worker",
    "ftray.operations.admin",
    "ftray.features.checkpoints",
    "ftray.features.durable",
    "ftray.features.succession",
    "ftray.raylet.memory",
)
WORKER_LAYERS = (
    "ftray.owner.shell.runtime",
    "ftray.owner.shell.rpc",
    "ftray.owner.shell.objects",
    "ftray.features.durable.caller",
    "ftray.owner.shell.submission",
    "ftray.worker.execution",
    "ftray.features.succession.worker",
    "ftray.worker.actor_host",
    "ftray.features.durable.actor",
    "ftray.worker.diagnostics",
    "ftray.worker",
)
RAYLET_LAYERS = (
    "ftray.raylet.base",
    "ftray.raylet.workers",
    "ftray.raylet.cluster",
    "ftray.raylet.objects",
    "ftray.features.durable.node",
    "ftray.raylet.runtime_envs",
    "ftray.raylet.leasing",
    "ftray.raylet.memory.node",
    "ftray.raylet.drain",
    "ftray.features.succession.node",
    "ftray.raylet.autoscaling",
    "ftray.raylet.admin",
    "ftray.operations.client.node",
    "ftray.raylet",
)
FEATURES = ("ftray.features.durable", "ftray.features.succession", "ftray.raylet.memory", "ftray.operations.client")
"""Packages whose parts lie in different layers."""
API_GROUPS = (
    "ftray.api.calls",
    "ftray.api.cluster",
    "ftray.api.display",
    "ftray.driver",
    "ftray.api.checkpoints",
    "ftray.operations.client.program",
)
"""Packages that group the modules of one layer by subject."""
OWNER_LOGIC = (
    *LEAVES,
    "ftray.base.wire.messages",
    "ftray.base.wire.placement",
    "ftray.base.wire.store_messages",
    "ftray.base.wire.task_messages",
)


def layered(layers: tuple[str, ...], below: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    """Each layer may import the ones before it. The last one is the process's own package, which wires the others."""
    return {name: (*below, *layers[:index]) for index, name in enumerate(layers)}


SHARED_WITH_SIM = tuple(
    f"ftray.chaos.{name}"
    for name in ("checkers", "programs", "verdicts", "evidence", "record", "report", "compared_files", "faults")
)
EVERYTHING = ("ftray", "ftray.*")

# Who may import whom. A name stands for itself and all below it, but "ftray" is only the package's own module of public
# names, and "ftray.*" is all of ours. A package may always import itself.
MAY_IMPORT: dict[str, tuple[str, ...]] = {
    "ftray": ("ftray.api", "ftray.exceptions", "ftray.base.ids", "ftray.base.import_lock"),
    "ftray.base.ids": (),
    "ftray.base.hash_seed": (),
    "ftray.base.token_variables": (),
    "ftray.base.config": ("ftray.base.hash_seed",),
    "ftray.base.backoff": (),
    "ftray.base.holds": (),
    "ftray.base.fatal_work": ("ftray.base.ids",),
    "ftray.base.inert_pickles": (),
    "ftray.exceptions": (),
    "ftray.base.requirements": (),
    "ftray.runtime_env": ("ftray.base.ids", "ftray.exceptions", "ftray.base.hash_seed", "ftray.base.requirements"),
    PORTABILITY: ("ftray.exceptions",),
    SYSTEM: (PORTABILITY,),
    MASKING: ("ftray.base.requirements", "ftray.runtime_env"),
    PRIVATE_FILES: (SYSTEM,),
    ATOMIC_FILES: (SYSTEM, PORTABILITY, PRIVATE_FILES),
    "ftray.base.user_input": (),
    "ftray.driver.projects": (*LEAVES, "ftray.base.requirements", "ftray.runtime_env"),
    "ftray.base.preload": (*LEAVES, "ftray.runtime_env"),
    "ftray.base.wire": (*LEAVES, SYSTEM, PORTABILITY, ATOMIC_FILES, "ftray.base.user_input"),
    **dict.fromkeys(FEATURES, ()),
    "ftray.raylet.memory.logic": LEAVES,
    "ftray.raylet.memory.usage": (*LEAVES, SYSTEM, "ftray.raylet.memory.logic", "ftray.raylet.session"),
    "ftray.owner.references": OWNER_LOGIC,
    "ftray.owner.tasks": (*OWNER_LOGIC, "ftray.owner.references"),
    "ftray.owner.tasks.heap_estimates": (*LEAVES, "ftray.owner.tasks"),
    "ftray.owner.lineage": (*OWNER_LOGIC, "ftray.owner.references", "ftray.owner.tasks"),
    "ftray.features.durable.log": (
        *OWNER_LOGIC,
        "ftray.owner.references",
        "ftray.owner.tasks",
        "ftray.base.wire.durable_calls",
    ),
    "ftray.features.durable.pickling": (*LEAVES, SYSTEM, "ftray.base.wire", "ftray.base.serialization"),
    "ftray.raylet.scheduling": (
        *LEAVES,
        "ftray.gcs.state.commands",
        "ftray.raylet.memory.logic",
        "ftray.base.wire.domains",
        "ftray.base.wire.placement",
    ),
    "ftray.store": (
        *LEAVES,
        "ftray.base.wire.domains",
        "ftray.base.wire.store_messages",
        SYSTEM,
        PORTABILITY,
        "ftray.store.copy_placement",
    ),
    "ftray.gcs.state": (
        *LEAVES,
        "ftray.base.wire.messages",
        "ftray.base.wire.group_messages",
        "ftray.base.wire.values",
        "ftray.base.wire.usage",
        "ftray.base.wire.placement",
        "ftray.base.wire.domains",
    ),
    "ftray.gcs": (
        *LEAVES,
        SYSTEM,
        "ftray.gcs.state",
        "ftray.base.wire",
        "ftray.runtime_env",
        MASKING,
        "ftray.gcs.history",
    ),
    "ftray.features.succession.logic": (
        *LEAVES,
        "ftray.owner.references",
        "ftray.owner.tasks",
        "ftray.owner.lineage",
        "ftray.gcs.state.commands",
        "ftray.gcs.state.namespaces",
        "ftray.base.wire",
    ),
    "ftray.gcs.history": (*LEAVES, "ftray.gcs.state", "ftray.base.wire.domains", "ftray.base.wire.placement"),
    "ftray.raylet.waits": (*LEAVES, "ftray.gcs.state", "ftray.base.wire"),
    "ftray.features.durable.replication": (*LEAVES, "ftray.gcs", "ftray.base.wire"),
    "ftray.base.serialization": (*LEAVES, SYSTEM, "ftray.base.wire"),
    "ftray.raylet.session": CORE,
    **layered(
        RAYLET_LAYERS,
        (*CORE, "ftray.raylet.session", "ftray.autoscaler", "ftray.raylet.memory.usage", CLIENT_TRANSPORT),
    ),
    **layered(WORKER_LAYERS, (*CORE, "ftray.base.serialization", "ftray.features.durable.pickling")),
    "ftray.features.checkpoints": (*CORE, "ftray.base.serialization", "ftray.worker", "ftray.raylet.session.dir_lock"),
    "ftray.operations.admin": (*CORE, "ftray.raylet.session", "ftray.autoscaler"),
    "ftray.operations.slurm": (*CORE, "ftray.raylet.session"),
    "ftray.autoscaler": (*CORE, "ftray.raylet.session", "ftray.operations.slurm"),
    "ftray.operations.ssh": (
        "ftray",
        *CORE,
        "ftray.raylet.session",
        "ftray.autoscaler",
        "ftray.operations.admin",
        "ftray.driver.file_selection",
    ),
    "ftray.autoscaler.sdk": ("ftray.api",),
    "ftray.api": (*BELOW_API, "ftray.operations.client.program"),
    CLIENT_TRANSPORT: (*CORE, "ftray.raylet.session"),
    "ftray.operations.client.program": ("ftray.api", CLIENT_TRANSPORT, *BELOW_API),
    "ftray.operations.client.proxy": ("ftray.api", CLIENT_TRANSPORT, *BELOW_API),
    "ftray.util": ("ftray", "ftray.api", *BELOW_API),
    "ftray.dag": ("ftray.api",),
    "ftray.experimental": ("ftray.api", *BELOW_API),
    "ftray.operations.jobs": ("ftray.api", *BELOW_API),
    "ftray.job_submission": ("ftray.operations.jobs",),
    "ftray.compat": ("ftray", "ftray.api", "ftray.util", "ftray.experimental", "ftray.job_submission", *BELOW_API),
    "ftray.compat.ray_only.scripts": ("ftray.cli", "ftray.compat"),
    "ftray.operations.dashboard": (
        "ftray",
        *CORE,
        "ftray.raylet.session",
        "ftray.operations.admin",
        "ftray.operations.jobs",
        CLIENT_TRANSPORT,
    ),
    "ftray.cli": EVERYTHING,
    "ftray.chaos.demo": EVERYTHING,
    "ftray.perf": EVERYTHING,
    "ftray.sim": (*BELOW_API, "ftray", "ftray.api", "ftray.util", "ftray.compat", *SHARED_WITH_SIM),
    "ftray.chaos": EVERYTHING,
    "ftray.chaos.checkers": (),
    "chaos": ("ftray.chaos",),
}


@dataclass(frozen=True, slots=True)
class Import:
    """One module named by an import statement."""

    target: str
    line: int
    for_types_only: bool


def is_within(module: str, package: str) -> bool:
    if package == "ftray.*":
        return module.startswith("ftray.")
    return module == package or (package != "ftray" and module.startswith(package + "."))


@cache
def package_of(module: str) -> str | None:
    """The longest entry of the table that contains the module, or None."""
    return max((package for package in MAY_IMPORT if is_within(module, package)), key=len, default=None)


@cache
def is_logic(module: str) -> bool:
    """Whether its package is one of logic, or its own docstring says that it is."""
    if any(is_within(module, shell) for shell in SHELLS_IN_LOGIC_PACKAGES):
        return False
    return any(is_within(module, package) for package in LOGIC) or module in SAY_LOGIC


def says_logic(source: str) -> bool:
    """Whether a module's docstring gives its role as logic, or as pure."""
    role = re.search(r"^Role: ([^\n.:;,]*)", source.partition('\n"""')[0], re.MULTILINE)
    return role is not None and re.match(r"(logic|pure)\b", role[1]) is not None


def statements(body: list[ast.stmt], for_types: bool = False) -> Iterator[tuple[ast.stmt, bool]]:
    """All statements, each with whether it is in the body of an `if TYPE_CHECKING:`."""
    for node in body:
        yield node, for_types
        guards = (
            isinstance(node, ast.If) and getattr(node.test, "id", getattr(node.test, "attr", "")) == "TYPE_CHECKING"
        )
        yield from statements(getattr(node, "body", []), for_types or guards)
        for block in (*getattr(node, "handlers", ()), *getattr(node, "cases", ())):
            yield from statements(block.body, for_types)
        yield from statements([*getattr(node, "orelse", ()), *getattr(node, "finalbody", ())], for_types)


def parse_through_last_import(source: str) -> ast.Module:
    """Parses a module only up to the first top-level definition after its last import, which saves most of the time."""
    definition = DEFINITION.search(source, source.rfind("import ") + 1)
    try:
        return ast.parse(source[: definition.start()] if definition else source)
    except SyntaxError:  # The cut was inside a string.
        return ast.parse(source)


def imports(module: str, source: str, *, is_package: bool, known: frozenset[str]) -> Iterator[Import]:
    """Each import of a module, with relative ones made absolute.

    `from a import b` names the module `a.b` if that is one of `known`, else `a`.
    """
    package = module if is_package else module.rpartition(".")[0]
    for node, for_types in statements(parse_through_last_import(source).body):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(alias.name, node.lineno, for_types)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), package)
            for name in dict.fromkeys(f"{base}.{alias.name}" for alias in node.names):
                yield Import(name if name in known else base, node.lineno, for_types)
    for call in IMPORT_BY_NAME.finditer(source):
        for name in known.intersection(re.findall(r'"([\w.]+)"', call[1])):
            yield Import(name, source.count("\n", 0, call.start()) + 1, False)


def violations(module: str, source: str, known: frozenset[str], *, is_package: bool = False) -> list[str]:
    """What a module imports against the rules, one line each; empty if all is well."""
    return forbidden(module, imports(module, source, is_package=is_package, known=known))


def forbidden(module: str, items: Iterable[Import]) -> list[str]:
    package = package_of(module)
    # A module at the top that is no package (a demo, a facade) is above all packages.
    allowed = EVERYTHING if package is None else (package, *MAY_IMPORT[package])
    logic = is_logic(module)
    found = []
    for item in items:
        top = item.target.partition(".")[0]
        where = f"{module}:{item.line} imports {item.target}"
        if logic and item.for_types_only and module in SAY_LOGIC:
            continue
        if logic and top in IMPURE and not (top == "logging" and module in SAY_LOGIC):
            found.append(f"{where}: logic takes time, randomness and results of I/O as arguments")
        elif top in ("ftray", "chaos"):
            if logic and not is_logic(item.target) and not any(is_within(item.target, leaf) for leaf in LEAVES):
                found.append(f"{where}: logic imports logic and leaves only")
            elif not any(is_within(item.target, name) for name in allowed):
                found.append(f"{where}: {package} may import {', '.join(allowed[1:]) or 'nothing of ours'}")
    return found


def project_modules() -> dict[str, Path]:
    """Path of each module of the packages, by its dotted name."""
    paths = sorted(path for tree in ("ftray", "chaos") for path in (ROOT / tree).rglob("*.py"))
    named = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}
    # The shipped workloads are loaded as modules of ftray.chaos.workloads.
    return {f"ftray.{name}" if name.startswith("chaos.workloads.") else name: path for name, path in named.items()}


MODULES = project_modules()
SAY_LOGIC = frozenset(
    name
    for name, path in MODULES.items()
    if says_logic(path.read_text(encoding="utf-8")) and not any(is_within(name, package) for package in LOGIC)
)
# What the map names is known before it is written.
MAPPED = frozenset(MAY_IMPORT) | frozenset(LOGIC) | frozenset(SHELLS_IN_LOGIC_PACKAGES)


@cache
def imports_of(module: str) -> list[Import]:
    path = MODULES[module]
    source = path.read_text(encoding="utf-8")
    return list(imports(module, source, is_package=path.name == "__init__.py", known=MAPPED | frozenset(MODULES)))


def test_the_project_keeps_to_the_map() -> None:
    found = [line for module in MODULES for line in forbidden(module, imports_of(module))]
    assert not found, "\n".join(["imports that MAY_IMPORT does not allow:", *found])


def in_cycles(graph: dict[str, set[str]]) -> list[str]:
    """The nodes that reach themselves."""

    def reachable(start: str) -> set[str]:
        found = set()
        todo = [start]
        while todo:
            new = graph.get(todo.pop(), set()) - found
            found |= new
            todo += new
        return found

    return sorted(name for name in graph if name in reachable(name))


def packages_in_cycles(edges: set[tuple[str, str]], packages: set[str]) -> list[str]:
    """The packages that import themselves through their siblings, given all imports between modules."""
    siblings: dict[str, set[str]] = {}
    for importer, imported in edges:
        one = importer.split(".")
        other = imported.split(".")
        depth = next((index for index, (a, b) in enumerate(zip(one, other)) if a != b), None)
        if depth is not None:
            siblings.setdefault(".".join(one[: depth + 1]), set()).add(".".join(other[: depth + 1]))
    return [name for name in in_cycles(siblings) if name in packages]


@cache
def layer_of(module: str) -> str:
    """The entry of the table that has a module. A module at the top that is in no entry is a layer of its own."""
    if ROOT / "chaos" in MODULES[module].parents:
        return "chaos"
    layer = package_of(module) or module
    return "ftray.api" if layer in API_GROUPS else layer


@cache
def ungrouped(module: str) -> str:
    """A name for a module as if the groups of `ftray.api` did not exist."""
    is_grouped = any(is_within(module, group) for group in API_GROUPS)
    return f"ftray.api.{module.replace('.', '_')}" if is_grouped else module


def edges(*, with_types: bool) -> set[tuple[str, str]]:
    """All pairs of an importer and the module of ours that it imports."""
    return {
        (module, item.target)
        for module in MODULES
        for item in imports_of(module)
        if item.target in MODULES and item.target != module and (with_types or not item.for_types_only)
    }


def graph_of(pairs: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    graph: dict[str, set[str]] = {}
    for importer, imported in pairs:
        if importer != imported:
            graph.setdefault(importer, set()).add(imported)
    return graph


def test_no_layer_is_part_of_an_import_cycle() -> None:
    pairs = {(layer_of(importer), layer_of(imported)) for importer, imported in edges(with_types=True)}
    assert in_cycles(graph_of(pairs)) == []


def test_no_package_inside_a_layer_is_part_of_an_import_cycle() -> None:
    inside = {
        (ungrouped(importer), ungrouped(imported))
        for importer, imported in edges(with_types=True)
        if layer_of(importer) == layer_of(imported)
    }
    packages = {name for name, path in MODULES.items() if path.name == "__init__.py"}
    assert packages_in_cycles(inside, packages) == []


def test_no_module_is_part_of_an_import_cycle() -> None:
    assert in_cycles(graph_of(edges(with_types=False))) == []


def test_a_planted_cycle_is_found() -> None:
    edges = {("p.a.x", "p.b.y"), ("p.b.z", "p.hub"), ("p.c.x", "p.a.x")}
    assert packages_in_cycles(edges, {"p.a", "p.b", "p.c"}) == []
    assert packages_in_cycles(edges | {("p.hub", "p.a.w")}, {"p.a", "p.b", "p.c"}) == ["p.a", "p.b"]


def test_every_package_is_on_the_map() -> None:
    packages = {name for name, path in MODULES.items() if path.name == "__init__.py"}
    unknown = sorted(name for name in packages if package_of(name) is None)
    assert not unknown, f"enter these in ARCHITECTURE.md and in MAY_IMPORT: {unknown}"


def test_the_code_map_has_the_packages_and_fits_one_screen() -> None:
    code_map = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").partition("## Code map")[2].partition("\n#")[0]
    rows = [line.split("|")[1] for line in code_map.splitlines() if line.startswith("| ")]
    shown = {name for row in rows for name in re.findall(r"`(\w+)/`", row)}
    packages = {path.parent.name for path in ROOT.glob("ftray/*/__init__.py")}
    assert shown == packages
    assert len(code_map.splitlines()) <= 35


@pytest.mark.parametrize(
    ("module", "source", "blamed"),
    [
        # purity
        ("ftray.owner.tasks.records", "import time", "time"),
        ("ftray.owner.tasks.records", "import os.path", "os.path"),
        ("ftray.owner.tasks.records", "from random import Random", "random"),
        ("ftray.raylet.scheduling.leases", "def f():\n    import socket", "socket"),
        ("ftray.raylet.scheduling.leases", "import re\ndef f(): ...\ndef g():\n    import os\ndef h(): ...", "os"),
        ("ftray.raylet.scheduling.leases", 'import os\nCODE = """\ndef f(): ..."""', "os"),
        ("ftray.raylet.scheduling.leases", "try:\n    import trio\nexcept ImportError:\n    pass", "trio"),
        ("ftray.gcs.state.tables", "import typing\nif typing.TYPE_CHECKING:\n    import asyncio", "asyncio"),
        ("ftray.base.wire.handshake", "import logging", "logging"),
        ("ftray.store.objects", "from . import arena", "ftray.store.arena"),
        ("ftray.store.objects", "from .arena import Arena", "ftray.store.arena"),
        ("ftray.base.wire.frames", "from ftray.base.wire import reactor", "ftray.base.wire"),
        # in a package of shells, by its own word
        ("ftray.gcs.raft.elections", "import random", "random"),
        ("ftray.gcs.raft.elections", "from ftray.gcs.raft.log import RaftLog", "ftray.gcs.raft.log"),
        # layers
        ("ftray.owner.tasks.records", "from ftray.base.wire import frames", "ftray.base.wire.frames"),
        ("ftray.owner.tasks.records", "from ftray.raylet.scheduling import leases", "ftray.raylet.scheduling"),
        ("ftray.raylet.scheduling.leases", "import ftray.base.wire.messages", "ftray.base.wire.messages"),
        ("ftray.gcs.state.tables", "from ..client import Client", "ftray.gcs.client"),
        ("ftray.gcs.server", "from ftray.store import arena", "ftray.store.arena"),
        ("ftray.raylet.node", "from ..worker import core", "ftray.worker"),
        ("ftray.owner.shell.core", "def f():\n    from ftray.raylet import node", "ftray.raylet"),
        ("ftray.owner.shell.core", 'import_module("ftray.raylet")', "ftray.raylet"),
        ("ftray.worker.execution.state", "import ftray.features.durable.actor", "ftray.features.durable.actor"),
        ("ftray.features.durable.log.records", "import threading", "threading"),
        ("ftray.owner.shell.core", "import ftray", "ftray"),
        ("ftray.owner.shell.core", "from ftray import get", "ftray"),
        ("ftray.api.actors", "from ftray import cli", "ftray.cli"),
        ("ftray.base.ids", "from . import config", "ftray.base.config"),
        ("ftray.exceptions", "from .wire.messages import Hello", "ftray.base.wire.messages"),
        ("ftray.owner.shell.core", "import ftray.chaos.suites", "ftray.chaos.suites"),
        ("ftray.chaos.workloads.tree", "import chaos.workloads.base", "chaos.workloads.base"),
        ("ftray.chaos.checkers.history", "import time", "time"),
        ("ftray.chaos.checkers.history", "from ftray import exceptions", "ftray.exceptions"),
        ("ftray.chaos.checkers.history", "from ftray.chaos import suites", "ftray.chaos"),
        # sub-packages, and imports for types
        ("ftray.owner.shell.rpc.liveness", "from ftray.owner.shell.objects import refs", "ftray.owner.shell.objects"),
        ("ftray.raylet.drain.draining", "from ftray.raylet.raylet import Raylet", "ftray.raylet.raylet"),
        (
            "ftray.owner.shell.objects.refs",
            "if TYPE_CHECKING:\n    from ftray.owner.shell.core import Core",
            "ftray.owner.shell.core",
        ),
        ("ftray.owner.shell.core", "import typing\nif typing.TYPE_CHECKING:\n    import ftray", "ftray"),
    ],
)
def test_a_planted_violation_is_found(module: str, source: str, blamed: str) -> None:
    (line,) = violations(module, source, MAPPED)
    assert f" imports {blamed}:" in line
    assert line.startswith(f"{module}:")


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("ftray.owner.tasks.records", "import heapq\nfrom collections import deque\nimport timeit_not_time"),
        (
            "ftray.owner.tasks.records",
            "from ..wire import messages\nfrom ftray.base.wire.messages import Push\nimport ftray.base.ids",
        ),
        ("ftray.owner.tasks.records", "from .references import ReferenceTable"),
        ("ftray.gcs.raft.elections", "import logging\nimport typing\nif typing.TYPE_CHECKING:\n    import random"),
        ("ftray.base.wire.handshake", "import hashlib\nimport hmac\nfrom . import frames"),
        ("ftray.base.wire.reactor", "import select\nimport socket\nfrom .frames import Decoder"),
        ("ftray.store.arena", "import mmap\nimport os\nfrom .objects import ObjectTable"),
        ("ftray.gcs.server", "import trio\nfrom .state import tables\nfrom ftray.base.wire import reactor"),
        ("ftray.raylet.node", "from ftray.store import arena\nfrom ftray.gcs import server"),
        (
            "ftray.owner.shell.objects.refs",
            "from ftray.owner.shell.rpc import liveness\nfrom ftray.base.serialization import codec",
        ),
        ("ftray.api.actors", "from ftray.worker import core\nfrom ftray.raylet import node\nfrom .. import ids"),
        ("ftray.util.actor_pool", "import ftray\nfrom ftray.api import refs"),
        ("ftray.cli.main", "import ftray\nfrom ftray.perf import micro\nimport ftray.chaos"),
        ("ftray.chaos.demo", "import ftray\nimport time"),
    ],
)
def test_what_the_map_allows_is_not_blamed(module: str, source: str) -> None:
    assert violations(module, source, MAPPED) == []


def test_relative_imports_of_a_package_start_at_the_package() -> None:
    assert violations("ftray", "from .api import init\nfrom . import exceptions", MAPPED, is_package=True) == []
    (line,) = violations("ftray", "from .worker import core", MAPPED, is_package=True)
    assert " imports ftray.worker:" in line
    (line,) = violations("ftray.store", "from .arena import Arena", MAPPED, is_package=True)
    assert " imports ftray.store.arena:" in line
