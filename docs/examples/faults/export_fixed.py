"""Exports a table in parts, and skips the parts that exist.

Fix: a part gets its name only when it is complete.
"""

import tempfile
import time
from pathlib import Path

import ftray


def pages(part):
    for page in range(4):
        time.sleep(0.03)  # a query of the database
        yield [f"{part},{page},{row}\n" for row in range(25)]


@ftray.remote
def export(path, part):
    if path.exists():
        return
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
        for rows in pages(part):
            file.writelines(rows)
    Path(file.name).replace(path)


ftray.init()
with tempfile.TemporaryDirectory() as folder:
    paths = [Path(folder, f"part-{part}.csv") for part in range(6)]
    ftray.get([export.remote(path, part) for part, path in enumerate(paths)])
    print(f"exported {sum(len(path.read_text().splitlines()) for path in paths)} rows")
