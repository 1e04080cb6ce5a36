"""`ftray run --check`: prints the findings of `ftray.compat.check`, one on each line."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import click

from ftray.base.wire.text import counted
from ftray.compat.check.project import Finding, check


def check_paths(paths: Sequence[str]) -> int:
    """Returns the exit code. Raises UsageError if there is nothing to check."""
    if not paths:
        raise click.UsageError("name the files or folders to check, as in `ftray run --check .`")
    for path in paths:
        if not os.path.exists(path):
            raise click.UsageError(f"there is no file or folder {path!r} to check")
    report = check(paths)
    if not report.file_count and not report.unchecked:
        raise click.UsageError("found no .py or .ipynb file to check: name the folder with the project's source")
    for finding in (*report.failures, *report.unchecked):
        click.echo(_line(finding))
    uses = counted(len(report.failures), "use")
    summary = f"Found {uses} of Ray that would fail, in {counted(report.file_count, 'file')} searched."
    if unchecked := {finding.path for finding in report.unchecked}:
        summary += f" {counted(len(unchecked), 'file')} could not be checked in full."
    click.echo(summary)
    return 1 if report.failures or report.unchecked else 0


def _line(finding: Finding) -> str:
    """Formats a finding. A file's name may have control characters, or ones that the terminal's encoding lacks."""
    cell = f":cell {finding.cell}" if finding.cell else ""
    line = f":{finding.line}" if finding.line else ""
    text = f"{finding.path.removeprefix(os.curdir + os.sep)}{cell}{line}: {finding.message}"
    printable = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return printable.encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding)
