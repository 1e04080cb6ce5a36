"""Reads the reports in a folder, and moves each to an archive.

Fix: the task moves the report if it is still there, and reads it from the archive.
"""

import tempfile
from pathlib import Path

import ftray


@ftray.remote
def process(report, archive):
    if report.exists():
        report.rename(archive / report.name)
    return int((archive / report.name).read_text())


ftray.init()
with tempfile.TemporaryDirectory() as inbox, tempfile.TemporaryDirectory() as archive:
    reports = [Path(inbox, f"day-{day}.txt") for day in range(10)]
    for day, report in enumerate(reports):
        report.write_text(str(40 + day))
    print(f"{sum(ftray.get([process.remote(report, Path(archive)) for report in reports]))} visits")
