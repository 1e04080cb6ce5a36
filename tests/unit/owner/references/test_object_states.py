"""Object states change only as the transition table allows, and only in one module."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import ftray
from ftray.owner.references.objects import (
    FAILED,
    IN_STORE,
    INLINE,
    PENDING,
    TRANSITIONS,
    IllegalTransitionError,
    Location,
    ObjectState,
    ObjectTable,
)
from ftray.owner.references.table import Entry

ID = b"o" * 20
HERE = Location(b"here", 7)
VALUES = {PENDING: None, INLINE: b"value", IN_STORE: HERE, FAILED: b"error"}
CALLS = [
    ("resolve", (b"new",), INLINE, b"new"),
    ("resolve", (Location(b"there", 9),), IN_STORE, Location(b"there", 9)),
    ("fail", (b"boom",), FAILED, b"boom"),
    ("mark_lost", (), PENDING, None),
    ("relocate", (b"there",), IN_STORE, Location(b"there", 7)),
    ("substitute", (b"other",), INLINE, b"other"),
]


@pytest.mark.parametrize("state", ObjectState)
@pytest.mark.parametrize(("operation", "arguments", "new_state", "new_value"), CALLS)
def test_only_the_listed_transitions_are_possible(state, operation, arguments, new_state, new_value):
    entry = Entry(state=state, value=VALUES[state])
    change = getattr(ObjectTable({ID: entry}), operation)
    source, targets = TRANSITIONS[operation]
    assert new_state in targets
    if state is source:
        change(ID, entry, *arguments)
        assert (entry.state, entry.value) == (new_state, new_value)
    else:
        with pytest.raises(IllegalTransitionError, match=f"cannot {operation} .* it is {state.name}"):
            change(ID, entry, *arguments)
        assert (entry.state, entry.value) == (state, VALUES[state])


def test_waiters_keep_waiting_if_an_earlier_one_finds_the_object_lost():
    entry = Entry()
    seen = []
    table = ObjectTable({ID: entry})
    entry.waiters = [SimpleNamespace(ready=table.mark_lost), SimpleNamespace(ready=lambda _, e: seen.append(e.value))]
    table.resolve(ID, entry, HERE)
    assert not seen
    table.resolve(ID, entry, b"value", wake=False)
    assert not seen
    table.wake(ID, entry)
    table.wake(ID, entry)
    assert seen == [b"value"]


def state_writes(source):
    """Lines that assign to the state or value of an entry, or any object state to an attribute."""
    if not re.search(r"\.(state|value)\b.*([^=!<>]= | in )|\bas \S+\.(state|value)\b", source):  # Parsing is slow.
        return []
    lines = set()
    nodes = list(ast.walk(ast.parse(source)))
    imports = [x for x in nodes if isinstance(x, ast.ImportFrom) and x.module == "ftray.owner.references.objects"]
    imported = {alias.name for each in imports for alias in each.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr in ("state", "value"):
            if any(word in ast.unparse(node.value) for word in ("entry", "entries")):
                lines.add(node.lineno)
        elif isinstance(node, ast.Assign):
            names = {x.id for x in ast.walk(node.value) if isinstance(x, ast.Name)} & imported
            fields = {x.attr for target in node.targets for x in ast.walk(target) if isinstance(x, ast.Attribute)}
            if "state" in fields and names & set(ObjectState.__members__):
                lines.add(node.lineno)
    return sorted(lines)


def test_no_other_module_writes_the_state_of_an_entry():
    root = Path(ftray.__file__).parent
    packages = ("api", "driver", "features/durable", "features/succession", "owner", "util", "worker")
    paths = [path for package in packages for path in (root / package).rglob("*.py")]
    sources = {str(path.relative_to(root)): path.read_text(encoding="utf-8") for path in paths}
    del sources["features/durable/pickling/entries.py"]  # Its entries are those of a DurableDict.
    writers = [name for name, source in sources.items() if "entr" in source and state_writes(source)]
    assert writers == ["owner/references/objects.py"]


@pytest.mark.parametrize("line", ["entry.state, entry.value = a, b", "entries[x].value = 1", "head.state = INLINE"])
def test_a_planted_write_is_found(line):
    assert state_writes(f"from ftray.owner.references.objects import INLINE\n{line}") == [2]
