"""Makes the TPC-H tables with `tpchgen-cli`, once for each scale, as folders of Parquet files.

Decimals are rewritten as floats and dates as timestamps. pandas would read both as Python objects, and the queries
would measure little else.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.protocol import Recorder, Request

TABLES = ("customer", "lineitem", "nation", "orders", "part", "region", "supplier")
PARTS = 8


def folder_of(request: Request) -> Path:
    """The folder with a subfolder for each table. It exists only when it is complete."""
    cache = request.settings["tables"] or Path(os.environ["XDG_CACHE_HOME"], "ftray", "tpch")
    return Path(cache, f"scale-{request.scale:g}")


def prepare(request: Request, recorder: Recorder) -> None:
    folder = folder_of(request)
    cache = folder.parent
    if not folder.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            made = Path(scratch, "tables")
            options = [
                f"--scale-factor={request.scale:g}",
                f"--tables={','.join(TABLES)}",
                f"--parts={PARTS}",
                "--quiet",
            ]
            generator = Path(sys.executable).with_name("tpchgen-cli")
            subprocess.run([generator, "parquet", *options, f"--output-dir={made}"], check=True)
            for path in list(made.glob("*/*.parquet")):
                _rewrite(path)
            made.rename(folder)


def _rewrite(path: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    def plain(kind: pa.DataType) -> pa.DataType:
        if pa.types.is_decimal(kind):
            return pa.float64()
        if pa.types.is_date(kind):
            return pa.timestamp("us")
        return pa.string() if pa.types.is_string_view(kind) else kind

    table = pq.read_table(path)
    # Through text, since a direct cast makes 0.07 a float that is not the nearest one.
    columns = [each.cast(pa.string()) if pa.types.is_decimal(each.type) else each for each in table.columns]
    columns = [column.cast(plain(field.type)) for column, field in zip(columns, table.schema)]
    pq.write_table(pa.table(columns, names=table.column_names), path)
