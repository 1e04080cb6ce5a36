"""The state diagrams of the manual show the transition tables of the code.

Run this file to write the diagrams into the pages.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ftray.base.preload import planner
from ftray.features.durable.log import call_states
from ftray.features.durable.replication import reader, writer
from ftray.features.succession.logic import borrower_polls, phases, rebuilding, replication, takeover
from ftray.operations.client.transport import stream
from ftray.owner.references import objects
from ftray.owner.tasks import states as task_states

DOCS = Path(__file__).parents[3] / "docs"
DIAGRAM = re.compile(r"(?<=```mermaid\n)stateDiagram-v2\n.*?(?=```)", re.DOTALL)


def by_state(operations):
    """Converts a table of the form `operation: (from, to)`."""
    table = {}
    for operation, (before, results) in operations.items():
        table.setdefault(before, {}).update(dict.fromkeys(results, operation))
    return table


PAGES = {
    "internals/client.md": [stream.TRANSITIONS],
    "internals/durability.md": [call_states.TRANSITIONS, writer.TRANSITIONS, reader.TRANSITIONS],
    "internals/objects.md": [by_state(objects.TRANSITIONS)],
    "internals/preloading.md": [planner.TRANSITIONS],
    "internals/succession.md": [x.TRANSITIONS for x in (phases, replication, takeover, borrower_polls, rebuilding)],
    "internals/tasks.md": [task_states.TRANSITIONS],
}
"""The tables of each page, in its order."""


def diagram(table):
    lines = [f"    {a.name} --> {b.name}: {why}\n" for a, row in table.items() for b, why in row.items()]
    return "".join(["stateDiagram-v2\n", *lines])


def write_diagrams(page):
    diagrams = map(diagram, PAGES[page])
    (DOCS / page).write_text(DIAGRAM.sub(lambda match: next(diagrams), (DOCS / page).read_text()))


@pytest.mark.parametrize("page", PAGES)
def test_the_page_shows_its_transition_tables(page):
    assert DIAGRAM.findall((DOCS / page).read_text()) == [diagram(x) for x in PAGES[page]], f"run {__file__}"


def test_no_other_page_has_a_state_diagram():
    assert {str(x.relative_to(DOCS)) for x in DOCS.rglob("*.md") if DIAGRAM.search(x.read_text())} == PAGES.keys()


if __name__ == "__main__":
    for each in PAGES:
        write_diagrams(each)
