"""docs/reference/chaos.md is true: its tables have all keys of suite files, and its example can be run."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest

from ftray.chaos.suite import ChecksSpec, ClusterSpec, FaultSpec, Suite, WorkloadSpec, read

TEXT = (Path(__file__).resolve().parents[3] / "docs" / "reference" / "chaos.md").read_text(encoding="utf-8")
ROW = re.compile(r"^\| `(\w+)` \| [^|]*\w[^|]* \| ([^|]*\w[^|]*) \| [^|]*\w.* \|$", re.MULTILINE)
"""Name, type, default and meaning."""
TABLES = {"cluster": ClusterSpec, "workload": WorkloadSpec, "fault": FaultSpec, "checks": ChecksSpec}


def listed(heading: str) -> dict[str, str]:
    """Keys and defaults in the table below a heading."""
    rows = ROW.findall(TEXT.partition(f"\n{heading}\n")[2].partition("\n#")[0])
    assert len(rows) == len(dict(rows)), "a key is there twice"
    return dict(rows)


@pytest.mark.parametrize(
    ("heading", "kind"),
    [
        ("## Suite files", Suite), ("### `[cluster]`", ClusterSpec), ("### `[workload]`", WorkloadSpec),
        ("### `[[fault]]`", FaultSpec), ("### `[checks]`", ChecksSpec),
    ],
)  # fmt: skip
def test_the_tables_of_keys_are_complete_and_have_the_defaults(heading: str, kind: type[msgspec.Struct]) -> None:
    fields = {field.name: field.default for field in msgspec.structs.fields(kind) if field.name not in TABLES}
    found = listed(heading)
    assert found.keys() == fields.keys()
    for name, default in fields.items():
        if isinstance(default, bool | int | float):
            assert found[name] == (str(default).lower() if isinstance(default, bool) else f"{default:g}"), name


def test_each_table_of_a_suite_has_a_heading() -> None:
    assert TABLES.keys() <= {field.name for field in msgspec.structs.fields(Suite)}
    for field in msgspec.structs.fields(Suite):
        if field.name not in listed("## Suite files"):
            assert re.search(rf"^### `\[+{field.name}\]+`$", TEXT, re.MULTILINE), field.name


def test_the_suite_of_the_example_can_be_run() -> None:
    (shown,) = re.findall(r"^```toml\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)
    suite = read(shown.encode())
    assert (suite.workload.script, suite.workload.check) == ("sales.py", "check.py")
    assert read(shown.replace('"actor"', '"worker"').encode()).fault[0].target == "worker"
