"""Reads the reports in a folder, and moves each to an archive.

Bug: a retry looks for a report that its first attempt has moved.
"""

import tempfile
from pathlib import Path

import ftray


@ftray.remote
def process(report, archive):
    visits = int(report.read_text())
    report.rename(archive / report.name)
    return visits


ftray.init()
with tempfile.TemporaryDirectory() as inbox, tempfile.TemporaryDirectory() as archive:
    reports = [Path(inbox, f"day-{day}.txt") for day in range(10)]
    for day, report in enumerate(reports):
        report.write_text(str(40 + day))
    print(f"{sum(ftray.get([process.remote(report, Path(archive)) for report in reports]))} visits")
