"""Daft: a function and a pool of actors as UDFs, a join, a shuffle, a sort and Parquet files. The results must be those
of pandas."""

from __future__ import annotations

from typing import Any

import daft
import numpy as np
import pandas
from probe import Probe

FILES = 12
ROWS = 40_000
SENSORS = 500

probe = Probe()
daft.set_runner_ray()

random = np.random.default_rng(0)
readings = pandas.DataFrame(
    {
        "id": np.arange(FILES * ROWS),
        "sensor": random.integers(SENSORS, size=FILES * ROWS),
        "raw": random.integers(10_000, size=FILES * ROWS),
    }
)
sensors = pandas.DataFrame({"sensor": np.arange(SENSORS), "site": random.integers(20, size=SENSORS)})
(probe.folder / "readings").mkdir()
for index in range(FILES):
    readings[index * ROWS : (index + 1) * ROWS].to_parquet(probe.folder / "readings" / f"{index}.parquet")


@daft.func.batch(return_dtype=daft.DataType.int64(), use_process=False)  # type: ignore[untyped-decorator]
def calibrate(raw: Any) -> Any:
    probe.visit()
    return raw.to_arrow().to_numpy() * 3 + 1


@daft.cls(max_concurrency=2, use_process=False)
class Grader:
    def __init__(self, limits: list[int]) -> None:
        self.limits = np.array(limits)

    @daft.method.batch(return_dtype=daft.DataType.int64())  # type: ignore[untyped-decorator]
    def grade(self, raw: Any) -> Any:
        return np.searchsorted(self.limits, raw.to_arrow().to_numpy())


def queries() -> tuple[Any, ...]:
    frame = daft.read_parquet(str(probe.folder / "readings"))
    total = frame.select(calibrate(frame["raw"]).alias("value")).sum("value").to_pydict()["value"][0]
    joined = frame.join(daft.from_pandas(sensors), on="sensor", strategy="hash")
    by_site = joined.groupby("site").agg(daft.col("raw").sum()).sort("site").to_pandas()
    graded = frame.select("id", Grader([1_000, 9_000]).grade(frame["raw"]).alias("grade"))
    grades = graded.groupby("grade").agg(daft.col("id").count()).sort("grade").to_pydict()["id"]
    high = frame.where(frame["raw"] > 8_000).repartition(4, "sensor").sort(["raw", "id"])
    high.write_parquet(str(probe.folder / "high"), write_mode="overwrite")
    return total, by_site, grades, frame.limit(7).count_rows()


total, by_site, grades, limited = probe.measure(queries)
assert total == (readings["raw"] * 3 + 1).sum()
pandas.testing.assert_frame_equal(by_site, readings.merge(sensors).groupby("site", as_index=False)["raw"].sum())
assert grades == np.bincount(np.searchsorted([1_000, 9_000], readings["raw"])).tolist()
assert limited == 7
written = pandas.read_parquet(probe.folder / "high").sort_values("id", ignore_index=True)
pandas.testing.assert_frame_equal(written, readings[readings["raw"] > 8_000].reset_index(drop=True))
