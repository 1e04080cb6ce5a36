"""pandas on a partitioned table: a task aggregates each partition, and the driver combines the small results."""

import numpy as np
import pandas as pd

import ftray as ray

SHOPS = ["north", "south", "west"]


@ray.remote
def load(month, rows=20_000):
    """The sales of a month. A real program would read a file here."""
    numbers = np.random.default_rng(month)
    return pd.DataFrame({
        "month": month,
        "shop": numbers.choice(SHOPS, rows, p=[0.5, 0.3, 0.2]),
        "items": numbers.integers(1, 10, rows),
        "price": numbers.integers(100, 5_000, rows),
    })  # fmt: skip


@ray.remote
def summarise(sales):
    sales = sales.assign(total=sales["items"] * sales["price"])
    return sales.groupby(["shop", "month"], as_index=False)["total"].sum()


months = [load.remote(month) for month in range(1, 7)]  # not fetched by the driver
sums = pd.concat(ray.get([summarise.remote(month) for month in months]), ignore_index=True)

table = sums.pivot_table(index="shop", columns="month", values="total", aggfunc="sum")
print((table / 1e6).round().astype(int).to_string())
best = sums.loc[sums["total"].idxmax()]
print(f"the best month was {best['month']}, in the {best['shop']}")
