"""Modin: reads orders, joins, applies, groups, sorts and writes them. The results must be those of pandas."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import modin.config
import modin.pandas
import numpy as np
import pandas
from probe import Probe

ORDERS = 300_000
CUSTOMERS = 2_000

probe = Probe()
modin.config.Engine.put("ray")
modin.config.IsRayCluster.put(probe.on_cluster)
modin.config.NPartitions.put(6)

random = np.random.default_rng(0)
pandas.DataFrame(
    {
        "order": np.arange(ORDERS),
        "customer": random.integers(CUSTOMERS, size=ORDERS),
        "cents": random.integers(1, 50_000, size=ORDERS),
        "items": random.integers(1, 9, size=ORDERS),
    }
).to_csv(probe.folder / "orders.csv", index=False)
pandas.DataFrame(
    {"customer": np.arange(CUSTOMERS), "region": random.choice(["north", "east", "south", "west"], CUSTOMERS)}
).to_parquet(probe.folder / "customers.parquet")


def report(pd: Any, visit: Callable[[], None]) -> list[pandas.DataFrame]:
    def with_tax(cents: int) -> int:
        if cents % 5_000 == 0:
            visit()
        return cents * 119 // 100

    orders = pd.read_csv(probe.folder / "orders.csv")
    joined = orders.merge(pd.read_parquet(probe.folder / "customers.parquet"), on="customer")
    joined["gross"] = joined["cents"].apply(with_tax)
    by_region = joined.groupby(["region", "items"]).agg({"cents": "max", "gross": "sum"})
    spread = joined.groupby("region")["gross"].apply(lambda gross: gross.max() - gross.min())
    largest = joined[joined["items"] > 6].sort_values(["gross", "order"], ascending=False).head(5_000)
    largest.to_csv(probe.folder / "largest.csv", index=False)
    tables = [by_region, spread.to_frame(), joined[["gross", "items"]].describe()]
    plain = [table if pd is pandas else table.modin.to_pandas() for table in tables]
    return [*plain, pandas.read_csv(probe.folder / "largest.csv")]


results = probe.measure(lambda: report(modin.pandas, probe.visit))
for result, expected in zip(results, report(pandas, lambda: None), strict=True):
    pandas.testing.assert_frame_equal(result, expected)
