"""Dask arrays and bags on the cluster: only the scheduler changes."""

import dask
import dask.array as da
import dask.bag as db

import ftray as ray

ray.util.dask.enable_dask_on_ray()

# An array of 16 blocks, which are in memory only while in use.
columns = da.arange(1_000, chunks=250)
table = columns[:, None] * columns[None, :]
print("sum of the multiplication table:", table.sum().compute())
print(f"share of even numbers in it: {(table % 2 == 0).mean().compute():.0%}")

# A bag holds unstructured data.
primes = db.range(2_000, npartitions=4).filter(lambda n: n > 1 and all(n % d for d in range(2, int(n**0.5) + 1)))
print("primes by last digit:", dict(sorted(primes.map(lambda n: n % 10).frequencies().compute())))


# A delayed function becomes a task when its result is computed.
@dask.delayed
def collatz(n):
    """The number of steps from n to 1."""
    return 0 if n == 1 else 1 + collatz.__wrapped__(n // 2 if n % 2 == 0 else 3 * n + 1)


steps = dask.compute(*[collatz(n) for n in range(1, 30)])
print("steps from 27 to 1:", steps[26])
