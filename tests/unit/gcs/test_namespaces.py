"""The registry of key-value namespaces is complete, and its stored names and rules are those of the releases.

Run this file to write the table of namespaces into docs/internals/gcs.md.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from ftray.gcs.state import commands as c
from ftray.gcs.state import namespaces
from ftray.gcs.state.namespaces import REGISTRY, Lifetime, Restore
from ftray.gcs.state.state import GcsState
from ftray.operations.admin.restore_plan import plan_restore

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/internals/gcs.md"
TABLE = re.compile(r"^\| namespace \| key \|.*?\n(?=\n)", re.DOTALL | re.MULTILINE)

RELEASED_NAMES = """
    actor-handles actor-holders autoscaler ftray.chaos ftray.chaos.registry ftray.checkpoints.1
    ftray.checkpoints.actors.1 ftray.claims.1 ftray.cluster ftray.creations ftray.dashboards ftray.demo ftray.garbage.1
    ftray.history ftray.holders.1 ftray.imports.1 ftray.jobs ftray.locks ftray.snapshot functions job-keys
    job-log-tails-v1 job-submissions-v1 job-supervised-v1 runtime-env-packages runtime-env-users user-keys-1
"""
NAMESPACE_POSITIONS = {
    **dict.fromkeys(("KvPut", "KvDelete", "KvRecord", "kv_key", "read_kv", "kv_keys"), 0),
    **dict.fromkeys(("kv_get", "kv_put", "kv_scan", "kv_delete"), 0),
    **dict.fromkeys(("JobKvPut", "HoldKey", "ReleaseKeys"), 1),
}
"""The functions that take a namespace, with its position among their arguments."""
USES_NAMESPACES = re.compile("|".join((*NAMESPACE_POSITIONS, r"\bNamespace\(")))
WITH_PRIVATE_GCS = ("property_tests/searches/heads/", "benchmarks/")
"""These harnesses write only to heads that they have started themselves."""


def name_of(node):
    return getattr(node, "id", None) or getattr(node, "attr", None)


def namespace_arguments(call):
    """The expressions that a call passes as a namespace, also through a helper such as `partial`."""
    items = [call.func, *call.args]
    for index, item in enumerate(items):
        if (position := NAMESPACE_POSITIONS.get(name_of(item))) is not None:
            yield from items[index + 1 + position :][:1]
            yield from (each.value for each in call.keywords if each.arg == "namespace")


def undeclared_uses(source):
    """The lines that use a literal or a foreign constant as a namespace. mypy checks the other variables."""
    tree = ast.parse(source)
    imported = {
        alias.asname or alias.name
        for node in tree.body
        if isinstance(node, ast.ImportFrom) and node.module == namespaces.__name__
        for alias in node.names
    }
    lines = []
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        if isinstance(call.func, ast.Name) and call.func.id == "Namespace" and "Namespace" in imported:
            lines.append(call.lineno)
        for argument in namespace_arguments(call):
            is_declared = name_of(argument) in imported or ast.unparse(argument).startswith("namespaces.")
            is_foreign_constant = (name_of(argument) or "").isupper() and not is_declared
            if is_foreign_constant or isinstance(argument, ast.Constant | ast.JoinedStr):
                lines.append(call.lineno)
    return lines


def test_all_namespaces_in_the_source_come_from_the_registry():
    found = []
    for path in sorted(path for tree in ("ftray", "chaos") for path in (ROOT / tree).rglob("*.py")):
        name = path.relative_to(ROOT).as_posix()
        source = path.read_text()
        if USES_NAMESPACES.search(source) and not name.startswith(WITH_PRIVATE_GCS):
            found += [f"{name}:{line}" for line in undeclared_uses(source)]
    assert not found, f"declare these namespaces in ftray/gcs/state/namespaces.py: {found}"


@pytest.mark.parametrize(
    "use",
    [
        'KvPut("mine", key, value)',
        "c.JobKvPut(job_id, MINE, key, value)",
        'ask_gcs(core, "reading", core.gcs.read_kv, records.MINE, key)',
        'KvDelete(namespace=f"mine.{number}", key=key)',
        'name = Namespace("mine")',
    ],
)
def test_an_undeclared_namespace_is_found(use):
    source = f"from {namespaces.__name__} import LOCKS, Namespace\nKvPut(LOCKS, key, value)\n{use}"
    assert undeclared_uses(source) == [3]


def test_released_names_and_the_rule_that_apply_uses_do_not_change():
    assert set(RELEASED_NAMES.split()) <= set(REGISTRY)
    assert namespaces.ENDING_WITH_ACTOR == ("actor-handles",)


def test_the_classes_that_entries_name_exist():
    named = [name for entry in REGISTRY.values() for name in re.findall(r"`([a-z_.]+)\.([A-Z]\w+)`", entry.value)]
    assert named
    for module, kind in named:
        source = (ROOT / "ftray" / f"{module.replace('.', '/')}.py").read_text()
        assert re.search(rf"^class {kind}\b", source, re.MULTILINE), f"{module} has no class {kind}"


def cluster_with_one_node(node_id):
    state = GcsState(node_id)
    assert state.apply(b"", 0, c.RegisterNode(node_id, "tcp:a:1", {"CPU": 1.0}, {}, 1, "a", 1)).ok
    return state


def test_a_restore_adds_the_keys_of_unknown_namespaces_but_none_that_describe_the_cluster():
    explicit = [entry for entry in REGISTRY.values() if entry.lifetime is Lifetime.EXPLICIT]
    names = [*(entry.name for entry in explicit), "of-a-later-release"]
    backup = cluster_with_one_node(b"a" * 16)
    for name in names:
        assert backup.apply(b"", 0, c.KvPut(name, b"key", b"value")).ok
    cluster = cluster_with_one_node(b"b" * 16)
    plan_restore(backup, cluster)
    left_out = {name for name in names if cluster.kv_get(name, b"key") is None}
    assert left_out == {entry.name for entry in explicit if entry.restore is Restore.NEVER}
    assert left_out == {
        "ftray.token-steps.1",
        "ftray.cluster",
        "ftray.dashboards",
        "ftray.history",
        "actor-holders",
        "autoscaler",
        "ftray.restores.1",
    }


def page_with_table():
    rows = [("namespace", "key", "value", "deleted", "in a restore"), ("---",) * 5]
    rows += [(f"`{x.name}`", x.key, x.value, x.lifetime.value, x.restore.value) for x in REGISTRY.values()]
    page, count = TABLE.subn(lambda match: "".join(f"| {' | '.join(row)} |\n" for row in rows), PAGE.read_text())
    assert count == 1
    return page


def test_the_manual_has_the_current_table():
    assert PAGE.read_text() == page_with_table(), "run this file to update the page"


if __name__ == "__main__":
    PAGE.write_text(page_with_table())
