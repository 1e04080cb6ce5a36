"""The import rules of the project, checked on the syntax tree.

- *Layers*: a layer imports only those before it in `LAYERS`. This includes imports inside functions, by name, and
  under `if TYPE_CHECKING:`.
- *Purity*: a logic module imports nothing that can do I/O, read a clock or draw randomness, and none of our shells.
- *No cycles*: the imports between the packages of one layer form no cycle. Neither do those between modules, also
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


def within(package: str, parts: str) -> list[str]:
    return [f"{package}.{part}" for part in parts.split()]


LAYERS = [
    "base",
    "store",
    "gcs",
    "owner",
    *within("owner.shell", "runtime rpc objects submission"),
    "owner.shell",
    *within("worker", "execution actor_host diagnostics"),
    "worker",
    *within("raylet", "memory.logic scheduling session memory.usage base workers cluster objects runtime_envs"),
    *within("raylet", "leasing memory drain waits admin"),
    "raylet",
    "features.succession.logic",
    "features",
    "operations.slurm",
    "autoscaler",
    *within("operations", "admin client.transport client.node node"),
    "driver",
    "operations.client.program",
    "api",
    "",
    "autoscaler.sdk",
    "dag",
    "experimental",
    "util",
    "operations",
    "public",
    "compat",
    "chaos",
    "suites",
    "sim",
    "cli",
    "compat.ray_only.scripts",
]
"""The layers of `ftray`, from the bottom. A module is in the layer with the longest name that contains it. The empty
name is `ftray/__init__.py`, "public" stands for the modules in `PUBLIC_MODULES` that are not in `PART_OF`, and
"suites" for the folder `chaos/` beside `ftray/`."""

PUBLIC_MODULES = {
    *("actor", "cloudpickle", "cluster_utils", "demo", "exceptions", "job_config", "job_submission", "mypy"),
    *("remote_function", "runtime_context", "runtime_env", "types"),
}
PART_OF = {"exceptions": "base", "runtime_env": "base", "demo": "chaos"}

LOGIC = (
    *within("base", "dicts requirements user_input"),
    *within(
        "base.wire",
        "domains durable_calls failure_detector fence_messages frames group_messages handshake head_messages",
    ),
    *within("base.wire", "lease_messages messages node_messages owner_messages peer_messages"),
    *within("base.wire", "placement process_endpoints progress_queries state_replica_messages store_messages"),
    *within("base.wire", "task_messages tokens values wait_messages"),
    "runtime_env",
    "store",
    *within("gcs", "state history"),
    *within("owner", "references tasks lineage"),
    *within("raylet", "scheduling memory.logic"),
    *within("features", "durable.log durable.replication succession.logic"),
    "raylet.waits",
    "chaos.checkers",
)
"""The packages and modules whose code is logic. Elsewhere, a module whose docstring gives its role as logic or pure
is held to the same rules, except that it may log, and name types of shells."""

SHELLS_IN_LOGIC = (
    *within("store", "arena arena_locks containers private_maps same_machine scoreboard spill_io"),
    *within("features.durable.replication", "directory part_stream repair shell"),
)
LEAVES = (
    "exceptions",
    "chaos.workloads",
    *within("base", "backoff config fatal_work hash_seed holds ids inert_pickles pickled_names token_variables"),
    "base.origins",
)
"""The modules that logic may import although they are not logic."""

IMPURE = {"trio", "socket", "time", "random", "os", "threading", "select", "subprocess", "signal", "asyncio", "logging"}
IMPORT_BY_NAME = re.compile(r"\b(?:import_module|load)\(([^()]*)\)")
DEFINITION = re.compile(r"\n(?:def |class |@)")


def project_modules() -> dict[str, Path]:
    """Returns the path of each module by its dotted name."""
    paths = sorted([*(ROOT / "ftray").rglob("*.py"), *(ROOT / "chaos" / "workloads").glob("*.py")])
    named = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}
    # The shipped workloads are loaded as modules of ftray.chaos.workloads.
    return {f"ftray.{name}" if name.startswith("chaos.workloads.") else name: path for name, path in named.items()}


MODULES = project_modules()
MODULES.pop("chaos.workloads", None)
PACKAGES = {name for name, path in MODULES.items() if path.name == "__init__.py"}


def is_within(module: str, *names: str) -> bool:
    """Tells whether a module is, or lies in, one of `names`, which are relative to `ftray`."""
    return any(f"{module}.".startswith(f"ftray.{name}.") for name in names)


@cache
def layer_of(module: str) -> str:
    top = [*module.split("."), ""][1]
    if MODULES.get(module, ROOT).is_relative_to(ROOT / "chaos"):
        return "suites"
    if top in PUBLIC_MODULES:
        return PART_OF.get(top, "public")
    return max((name for name in LAYERS if is_within(module, name)), key=len, default=top)


@cache
def says_logic(module: str) -> bool:
    """Tells whether a module is logic only because its docstring says so."""
    if module not in MODULES or is_within(module, *LOGIC):
        return False
    docstring = MODULES[module].read_text(encoding="utf-8").partition('\n"""')[0]
    role = re.search(r"^Role: (\w*)", docstring, re.MULTILINE)
    return role is not None and role[1] in ("logic", "pure")


@cache
def is_logic(module: str) -> bool:
    return says_logic(module) or (is_within(module, *LOGIC) and not is_within(module, *SHELLS_IN_LOGIC))


@dataclass(frozen=True, slots=True)
class Import:
    """One module that another imports."""

    importer: str
    target: str
    line: int
    for_types_only: bool

    def problem(self) -> str | None:
        """Returns a sentence that names the rule which this import breaks, if it breaks one."""
        where = f"{self.importer}:{self.line} imports {self.target}"
        top = self.target.partition(".")[0]
        if is_logic(self.importer) and not (says_logic(self.importer) and (self.for_types_only or top == "logging")):
            if top in IMPURE:
                return f"{where}: logic takes time, randomness and results of I/O as arguments"
            if top == "ftray" and not is_logic(self.target) and self.target.removeprefix("ftray.") not in LEAVES:
                return f"{where}: logic imports only logic and leaves"
        if layer_of(self.importer) == "suites" and f"{self.target}.".startswith("chaos.programs."):
            return None
        if top in ("chaos", "tests", "property_tests", "benchmarks"):
            return f"{where}: the product imports nothing from the folders beside it"
        if top == "ftray" and LAYERS.index(layer_of(self.target)) > LAYERS.index(layer_of(self.importer)):
            return f"{where}: {layer_of(self.target) or 'ftray'} lies above {layer_of(self.importer) or 'ftray'}"
        return None


def statements(body: list[ast.stmt], for_types: bool = False) -> Iterator[tuple[ast.stmt, bool]]:
    """Yields all statements, each with whether it is in the body of an `if TYPE_CHECKING:`."""
    for node in body:
        yield node, for_types
        guards = isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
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


def imports(module: str, source: str) -> Iterator[Import]:
    """Yields each import of a module. `from a import b` names the module `a.b` if there is one, and else `a`."""
    package = module if module in PACKAGES else module.rpartition(".")[0]
    for node, for_types in statements(parse_through_last_import(source).body):
        if isinstance(node, ast.Import):
            yield from (Import(module, alias.name, node.lineno, for_types) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), package)
            for name in (f"{base}.{alias.name}" for alias in node.names):
                yield Import(module, name if name in MODULES else base, node.lineno, for_types)
    for call in IMPORT_BY_NAME.finditer(source):
        for name in MODULES.keys() & re.findall(r'"([\w.]+)"', call[1]):
            yield Import(module, name, source.count("\n", 0, call.start()) + 1, False)


@cache
def project_imports() -> set[Import]:
    return {item for name, path in MODULES.items() for item in imports(name, path.read_text(encoding="utf-8"))}


def in_cycles(edges: Iterable[tuple[str, str]]) -> list[str]:
    """Returns the nodes that reach themselves through others."""
    graph: dict[str, set[str]] = {}
    for source, target in edges:
        graph.setdefault(source, set()).update({target} - {source})

    def reachable(start: str) -> set[str]:
        found: set[str] = set()
        todo = [start]
        while todo:
            new = graph.get(todo.pop(), set()) - found
            found |= new
            todo += new
        return found

    return sorted(name for name in graph if name in reachable(name))


def packages_in_cycles(edges: Iterable[tuple[str, str]], packages: set[str]) -> list[str]:
    """Returns the packages that import themselves through their siblings, given the imports between modules."""
    siblings = set()
    for importer, imported in edges:
        one = importer.split(".")
        other = imported.split(".")
        depth = next((index for index, (a, b) in enumerate(zip(one, other)) if a != b), None)
        if depth is not None:
            siblings.add((".".join(one[: depth + 1]), ".".join(other[: depth + 1])))
    return [name for name in in_cycles(siblings) if name in packages]


def test_each_import_keeps_to_the_layers_and_to_purity() -> None:
    found = {item.problem() for item in project_imports()}
    assert found == {None}, "\n".join(sorted(filter(None, found)))


def test_the_tables_name_only_modules_that_exist() -> None:
    names = {*LAYERS, *LOGIC, *SHELLS_IN_LOGIC, *LEAVES} - {"", "public", "suites"}
    assert sorted(name for name in names if f"ftray.{name}" not in MODULES) == []


def test_no_package_inside_a_layer_is_part_of_an_import_cycle() -> None:
    ours = [item for item in project_imports() if item.target in MODULES]
    inside = {(item.importer, item.target) for item in ours if layer_of(item.importer) == layer_of(item.target)}
    # The base shares its layer with two public modules, and the API's packages only group its modules by subject.
    packages = {name for name in PACKAGES if name != "ftray.base" and not is_within(name, "api")}
    assert packages_in_cycles(inside, packages) == []


def test_no_module_is_part_of_an_import_cycle() -> None:
    assert in_cycles((item.importer, item.target) for item in project_imports() if not item.for_types_only) == []


def test_the_top_has_at_most_18_packages_and_only_public_modules() -> None:
    packages = {path.parent.name for path in ROOT.glob("ftray/*/__init__.py")}
    assert len(packages) <= 18
    assert packages <= set(LAYERS)
    assert {path.stem for path in ROOT.glob("ftray/*.py")} == {"__init__", *PUBLIC_MODULES}


def test_the_code_map_has_the_packages_and_fits_one_screen() -> None:
    code_map = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").partition("## Code map")[2].partition("\n#")[0]
    rows = [line.split("|")[1] for line in code_map.splitlines() if line.startswith("| ")]
    shown = {name for row in rows for name in re.findall(r"`(\w+)/`", row)}
    packages = {path.parent.name for path in ROOT.glob("ftray/*/__init__.py")}
    assert shown == packages
    assert len(code_map.splitlines()) <= 35


def test_a_planted_cycle_is_found() -> None:
    edges = {("p.a.x", "p.b.y"), ("p.b.z", "p.hub"), ("p.c.x", "p.a.x")}
    assert packages_in_cycles(edges, {"p.a", "p.b", "p.c"}) == []
    assert packages_in_cycles(edges | {("p.hub", "p.a.w")}, {"p.a", "p.b", "p.c"}) == ["p.a", "p.b"]


@pytest.mark.parametrize(
    ("module", "source", "blamed"),
    [
        # purity
        ("ftray.owner.tasks.records", "import os.path", "os.path"),
        ("ftray.owner.tasks.records", "from random import Random", "random"),
        ("ftray.raylet.scheduling.leases", "import re\ndef f(): ...\ndef g():\n    import os\ndef h(): ...", "os"),
        ("ftray.raylet.scheduling.leases", 'import os\nCODE = """\ndef f(): ..."""', "os"),
        ("ftray.raylet.scheduling.leases", "try:\n    import trio\nexcept ImportError:\n    pass", "trio"),
        ("ftray.gcs.state.tables", "import typing\nif typing.TYPE_CHECKING:\n    import asyncio", "asyncio"),
        ("ftray.gcs.state.tables", "from ..client import Client", "ftray.gcs.client"),
        ("ftray.base.wire.handshake", "import logging", "logging"),
        ("ftray.store", "from .arena import Arena", "ftray.store.arena"),
        ("ftray.store.table", "from . import arena", "ftray.store.arena"),
        # purity of a module that says so itself
        ("ftray.gcs.raft.elections", "import random", "random"),
        ("ftray.gcs.raft.elections", "from ftray.gcs.raft.log import RaftLog", "ftray.gcs.raft.log"),
        # layers
        ("ftray.owner.tasks.records", "import ftray.raylet.scheduling", "ftray.raylet.scheduling"),
        ("ftray.owner.shell.owner", "def f():\n    from ftray.raylet import raylet", "ftray.raylet.raylet"),
        ("ftray.owner.shell.owner", 'import_module("ftray.raylet")', "ftray.raylet"),
        ("ftray.owner.shell.owner", "from ftray import get", "ftray"),
        ("ftray.owner.shell.owner", "if TYPE_CHECKING:\n    import ftray.features", "ftray.features"),
        ("ftray.owner.shell.rpc.liveness", "import ftray.owner.shell.objects", "ftray.owner.shell.objects"),
        ("ftray.raylet.drain.draining", "from ftray.raylet.raylet import Raylet", "ftray.raylet.raylet"),
        ("ftray.exceptions", "import ftray.gcs", "ftray.gcs"),
        ("ftray.api.actor", "from ftray import cli", "ftray.cli"),
        ("ftray.chaos.workloads.tree", "import chaos.workloads.base", "chaos.workloads.base"),
    ],
)
def test_a_planted_violation_is_found(module: str, source: str, blamed: str) -> None:
    (problem,) = filter(None, (item.problem() for item in imports(module, source)))
    assert re.match(rf"{module}:\d imports {blamed}:", problem)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("ftray", "from .api import init\nfrom . import exceptions"),
        ("ftray.owner.tasks.records", "import heapq\nimport timeit_not_time\nimport ftray.base.ids"),
        ("ftray.gcs.raft.elections", "import logging\nimport typing\nif typing.TYPE_CHECKING:\n    import random"),
        ("ftray.store.arena", "import os\nfrom .table import ObjectTable"),
        ("ftray.raylet.raylet", "from ftray.store import arena\nfrom ftray.gcs import server"),
        ("ftray.util.actor_pool", "import ftray\nfrom ftray.api import objects"),
    ],
)
def test_what_the_rules_allow_is_not_blamed(module: str, source: str) -> None:
    assert not any(item.problem() for item in imports(module, source))
