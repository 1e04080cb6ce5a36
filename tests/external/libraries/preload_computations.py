"""What test_preloading.py runs in workers: a small, deterministic computation for each library.

Each one imports its library itself, and is large enough for the library to use its thread pool. Where threads add in
an order of their own, the data are whole numbers, so the results are equal to the last bit.
"""

from __future__ import annotations

import hashlib
import io
import os
import random
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from ftray.base.preload.imports import was_preloaded

THREADS = 2
ROWS = 100_000
RPC_TIMEOUT_S = 60


def normal(seed: int, *shape: int) -> Any:
    import numpy as np

    return np.random.default_rng(seed).standard_normal(shape)


def columns(seed: int) -> dict[str, Any]:
    import numpy as np

    keys, values = np.random.default_rng(seed).integers(100, size=(2, ROWS))
    return {"key": keys, "value": values}


def with_numpy(seed: int) -> list[Any]:
    import numpy as np

    matrix = normal(seed, 300, 300)
    product = matrix @ matrix.T
    return [product, np.linalg.svd(product[:, :60], compute_uv=False), np.fft.rfft(matrix)]


def with_pandas(seed: int) -> list[Any]:
    import pandas as pd

    frame = pd.DataFrame(columns(seed))
    with tempfile.TemporaryDirectory() as folder:
        frame.to_parquet(f"{folder}/frame", row_group_size=ROWS // 4)
        loaded = pd.read_parquet(f"{folder}/frame", use_threads=True)
    assert loaded.equals(frame)
    wide = pd.DataFrame(normal(seed, 200, 200))
    return [loaded.groupby("key")["value"].agg(["sum", "max"]).to_numpy(), wide.dot(wide).to_numpy()]


def with_pyarrow(seed: int) -> list[Any]:
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.dataset as ds

    with tempfile.TemporaryDirectory() as folder:
        sizes = {"max_rows_per_file": ROWS // 4, "max_rows_per_group": ROWS // 4}
        ds.write_dataset(pa.table(columns(seed)), folder, format="parquet", use_threads=True, **sizes)
        table = ds.dataset(folder).to_table(filter=pc.field("value") > 10, use_threads=True)
    sums = table.group_by("key", use_threads=True).aggregate([("value", "sum")]).sort_by("key")
    return [sums.to_pydict(), pc.sum(pc.multiply(table["key"], table["value"])).as_py()]


def with_polars(seed: int) -> list[Any]:
    import polars as pl

    frame = pl.LazyFrame(columns(seed))
    sums = frame.group_by("key").agg(total=pl.col("value").sum(), kinds=pl.col("value").n_unique())
    return [
        sums.sort("key").collect().rows(),
        frame.join(sums, on="key").select(pl.col("total").sum()).collect().item(),
    ]


def with_scipy(seed: int) -> list[Any]:
    import scipy.fft
    import scipy.linalg

    matrix = normal(seed, 256, 256)
    return [scipy.linalg.lu_solve(scipy.linalg.lu_factor(matrix), matrix.T), scipy.fft.fft2(matrix, workers=THREADS)]


def with_sklearn(seed: int) -> list[Any]:
    import numpy as np
    from sklearn.cluster import KMeans
    from sklearn.ensemble import RandomForestClassifier

    points = (10 * normal(seed, 512, 4)).round()
    points = np.concatenate([points, -points])  # KMeans subtracts the mean, which is now 0.
    labels = KMeans(4, init=points[:4], max_iter=5).fit_predict(points)
    forest = RandomForestClassifier(2, max_depth=3, n_jobs=THREADS, random_state=seed).fit(points, labels)
    return [labels, *(tree.tree_.threshold for tree in forest.estimators_)]


def with_torch(seed: int) -> list[Any]:
    import torch

    # In any new process, a first `tanh` on several threads may use a less precise kernel: pytorch/pytorch#188792.
    torch.tanh(torch.zeros(1))
    generator = torch.Generator().manual_seed(seed)  # Threads share the default one.
    inputs, targets = torch.randn(2, 512, 128, generator=generator)
    model = torch.nn.Sequential(torch.nn.Linear(128, 128), torch.nn.Tanh(), torch.nn.Linear(128, 128))
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.1, generator=generator)
    loss = torch.nn.functional.mse_loss(model(inputs), targets)
    loss.backward()
    with torch.no_grad():  # `torch.optim` would import the compiler, which takes seconds.
        return [loss.item(), *(each.sub_(each.grad, alpha=0.1).numpy() for each in model.parameters())]


def jax_loss(weights: Any, inputs: Any) -> Any:
    return ((inputs @ weights) ** 2).sum()


JAX_GRADIENT: list[Any] = []
"""Compiled once in each process."""


def with_jax(seed: int) -> list[Any]:
    import jax

    if not JAX_GRADIENT:
        JAX_GRADIENT.append(jax.jit(jax.grad(jax_loss)))
    return [jax.device_get(JAX_GRADIENT[0](*normal(seed, 2, 256, 256).round().astype("float32")))]


def with_xgboost(seed: int) -> list[Any]:
    import xgboost

    points = normal(seed, 2_000, 8)
    data = xgboost.DMatrix(points, label=points[:, 0] * points[:, 1] > 0, nthread=THREADS)
    options = {"tree_method": "hist", "nthread": THREADS, "max_depth": 3, "max_bin": 32, "seed": seed}
    return [xgboost.train({**options, "objective": "binary:logistic"}, data, num_boost_round=3).predict(data)]


def with_grpc(seed: int) -> list[Any]:
    import grpc

    method = grpc.unary_unary_rpc_method_handler(lambda request, context: hashlib.sha256(request).digest())
    handler = grpc.method_handlers_generic_handler("Hasher", {"Hash": method})
    requests = [random.Random(seed + index).randbytes(10_000) for index in range(8)]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(THREADS) as pool:
        address = f"unix:{folder}/socket"
        server = grpc.server(pool, handlers=[handler])
        server.add_insecure_port(address)
        server.start()
        try:
            with grpc.insecure_channel(address) as channel:
                call = channel.unary_unary("/Hasher/Hash")
                futures = [call.future(request, timeout=RPC_TIMEOUT_S) for request in requests]
                return [future.result() for future in futures]
        finally:
            server.stop(None).wait()


COMPANIONS = ["filelock", "google.protobuf", "pydantic", "requests", "rich", "tqdm", "wcwidth", "yaml"]


def with_companions(seed: int) -> list[Any]:
    import filelock
    import pydantic
    import requests
    import rich.console
    import tqdm
    import wcwidth
    import yaml
    from google.protobuf.timestamp_pb2 import Timestamp

    assert len({was_preloaded(name.partition(".")[0]) for name in COMPANIONS}) == 1
    row = pydantic.create_model("Row", seed=(int, ...))(seed=str(seed)).model_dump()
    with tempfile.TemporaryDirectory() as folder, filelock.FileLock(f"{folder}/lock"):
        with open(f"{folder}/row", "w") as file:
            rich.console.Console(file=file).print(yaml.safe_dump(row))
        with open(f"{folder}/row") as file:
            text = file.read()
    url = requests.Request("GET", "http://localhost/", params=yaml.safe_load(text)).prepare().url
    total = sum(tqdm.tqdm(range(seed + 9), file=io.StringIO()))
    return [url, total, wcwidth.wcswidth(text[:4]), Timestamp(seconds=seed).SerializeToString()]


class Computation(NamedTuple):
    function: Callable[[int], list[Any]]
    modules: list[str]
    """What a program would name under `preload`."""


COMPUTATIONS = {
    "numpy": Computation(with_numpy, ["numpy", "numpy.random", "numpy.fft"]),
    "pandas": Computation(with_pandas, ["pandas", "pyarrow.parquet", "pyarrow.dataset"]),
    "pyarrow": Computation(with_pyarrow, ["pyarrow.compute", "pyarrow.dataset"]),
    "polars": Computation(with_polars, ["polars"]),
    "scipy": Computation(with_scipy, ["scipy.fft", "scipy.linalg"]),
    "sklearn": Computation(with_sklearn, ["sklearn.cluster", "sklearn.ensemble"]),
    "torch": Computation(with_torch, ["torch"]),
    "jax": Computation(with_jax, ["jax", "numpy.random"]),
    "xgboost": Computation(with_xgboost, ["xgboost"]),
    "grpc": Computation(with_grpc, ["grpc"]),
    "pydantic": Computation(with_companions, COMPANIONS),
}


class Outcome(NamedTuple):
    digest: str
    pid: int
    preloaded: bool


def compute(library: str, runs: int) -> list[Outcome]:
    """Each run computes in the task's thread, and then in several Python threads at once."""
    function = COMPUTATIONS[library].function
    outcomes = []
    for _ in range(runs):
        values = function(0)
        with ThreadPoolExecutor(THREADS) as pool:
            for more in pool.map(function, range(1, 1 + THREADS)):
                values += more
        data = b"".join(each.tobytes() if hasattr(each, "tobytes") else repr(each).encode() for each in values)
        outcomes.append(Outcome(hashlib.sha256(data).hexdigest(), os.getpid(), was_preloaded(library)))
    return outcomes


def preloaded_among(modules: list[str]) -> list[str]:
    """Imports the modules. Returns those whose package came from a library server."""
    return [module for module in modules if was_preloaded(__import__(module).__name__)]


RANDOM_MODULES = ["numpy.random", "pandas", "scipy.stats", "torch"]


class Dice:
    def preloaded(self) -> list[str]:
        return preloaded_among(RANDOM_MODULES)

    def throw(self) -> dict[str, tuple[float, ...]]:
        """Numbers from each source, none of which is given a seed."""
        import numpy as np
        import pandas as pd
        import scipy.stats
        import torch

        drawn = {
            "random": [random.random() for _ in range(4)],
            "numpy.random.random": np.random.random(4).tolist(),
            "numpy.random.default_rng": np.random.default_rng().random(4).tolist(),
            "scipy.stats": scipy.stats.norm.rvs(size=4).tolist(),
            "DataFrame.sample": pd.DataFrame(index=range(10_000)).sample(8).index.tolist(),
            "torch.rand": torch.rand(4).tolist(),
        }
        return {source: tuple(numbers) for source, numbers in drawn.items()}


POOL_MODULES = ["numpy", "pyarrow", "scipy.linalg", "sklearn.cluster", "torch"]


def thread_counts() -> tuple[list[str], dict[str, int]]:
    """The preloaded ones of `POOL_MODULES`, and the size of each thread pool, by function or shared library."""
    preloaded = preloaded_among(POOL_MODULES)
    import pyarrow
    import threadpoolctl
    import torch

    return preloaded, {
        **{pool["filepath"]: pool["num_threads"] for pool in threadpoolctl.threadpool_info()},
        "pyarrow.cpu_count": pyarrow.cpu_count(),
        "torch.get_num_threads": torch.get_num_threads(),
        "torch.get_num_interop_threads": torch.get_num_interop_threads(),
    }


CONFIGURED_MODULES = ["pandas", "sklearn", "tqdm"]


def configuration() -> tuple[list[str], list[Any]]:
    """The preloaded ones of `CONFIGURED_MODULES`, and settings that imports take from variables and files."""
    preloaded = preloaded_among(CONFIGURED_MODULES)
    import fsspec
    import pandas
    import sklearn
    import tqdm

    width = tqdm.tqdm(file=io.StringIO()).ncols
    dpi = pandas.Series([1, 2]).plot().figure.dpi
    return preloaded, [sklearn.get_config()["working_memory"], width, dpi, fsspec.config.conf["dir"]]
