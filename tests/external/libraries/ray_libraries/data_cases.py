"""Ray Data: sources, transformations, shuffles, consumers and recovery."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import ray
from cases import CPUS_PER_NODE, STORE_BYTES, crash_once, main, request_fault


def ids(dataset):
    return [row["id"] for row in dataset.take_all()]


def case_sources(nodes, folder):
    assert ray.data.range(1000).sum("id") == 499_500
    assert sorted(ids(ray.data.from_items([{"id": n} for n in range(10)]))) == list(range(10))
    frame = pd.DataFrame({"id": range(50), "text": [f"row {n}" for n in range(50)]})
    assert ray.data.from_pandas(frame).to_pandas().values.tolist() == frame.values.tolist()
    images = np.arange(4 * 8 * 8).reshape(4, 8, 8)
    assert np.array_equal(ray.data.from_numpy(images).take_batch(4)["data"], images)


def case_files(nodes, folder):
    data = ray.data.range(1000, override_num_blocks=4).map(lambda row: {**row, "text": f"row {row['id']}"})
    data.write_parquet(str(folder / "parquet"))
    ray.data.read_parquet(str(folder / "parquet")).write_csv(str(folder / "csv"))
    ray.data.read_csv(str(folder / "csv")).write_json(str(folder / "json"))
    rows = ray.data.read_json(str(folder / "json")).take_all()
    assert sorted((row["id"], row["text"]) for row in rows) == [(n, f"row {n}") for n in range(1000)]


class Add:
    def __init__(self, amount, fault=None):
        self.amount = amount
        self.fault = fault

    def __call__(self, batch):
        if self.fault is not None and 500 in batch["id"]:
            self.fault()
        return {"id": batch["id"] + self.amount}


def case_transformations(nodes, folder):
    data = (
        ray.data.range(1000, override_num_blocks=8)
        .map(lambda row: {"id": row["id"] * 3})
        .filter(lambda row: row["id"] % 2 == 0)
        .map_batches(lambda frame: frame + 1, batch_format="pandas")
        .map_batches(Add, fn_constructor_args=(10,), compute=ray.data.ActorPoolStrategy(size=2))
        .flat_map(lambda row: [row, row])
        .materialize()
    )
    assert sorted(ids(data)) == sorted([n * 3 + 11 for n in range(0, 1000, 2)] * 2)
    assert "MapBatches(Add)" in data.stats()
    assert len(data.limit(7).take_all()) == 7


def case_shuffles(nodes, folder):
    data = ray.data.range(1000, override_num_blocks=4)
    shuffled = data.random_shuffle(seed=1).materialize()
    assert ids(shuffled) != list(range(1000))
    assert ids(shuffled.sort("id")) == list(range(1000))
    assert data.repartition(3).materialize().num_blocks() == 3
    keyed = data.map_batches(lambda batch: {**batch, "key": batch["id"] % 3})
    sums = {row["key"]: row["sum(id)"] for row in keyed.groupby("key", num_partitions=2).sum("id").take_all()}
    assert sums == {key: sum(range(key, 1000, 3)) for key in range(3)}
    sizes = keyed.groupby("key", num_partitions=2).map_groups(lambda group: {"id": [len(group["id"])]})
    assert sorted(ids(sizes)) == [333, 333, 334]
    names = ray.data.from_items([{"key": 1, "name": "one"}])
    assert keyed.join(names, "inner", num_partitions=2, on=("key",)).count() == 333


@ray.remote(num_cpus=0)
class Consumer:
    def read(self, shard):
        return [int(n) for batch in shard.iter_batches(batch_size=64) for n in batch["id"]]


def case_consumers(nodes, folder):
    data = ray.data.range(1000, override_num_blocks=8)
    assert [len(batch["id"]) for batch in data.iter_batches(batch_size=300)] == [300, 300, 300, 100]
    consumers = [Consumer.remote() for _ in range(2)]
    for shards in (data.streaming_split(2, equal=True), data.split(2, equal=True, locality_hints=consumers)):
        left, right = ray.get([consumer.read.remote(shard) for consumer, shard in zip(consumers, shards)])
        assert len(left) == len(right) == 500
        assert sorted(left + right) == list(range(1000))


def case_backpressure(nodes, folder):
    """Twice the size of all stores passes through, which needs the callbacks for freed blocks."""
    stores_bytes = len(nodes.cluster.list_all_nodes()) * STORE_BYTES
    assert ray.cluster_resources()["object_store_memory"] == stores_bytes
    assert 0 < ray.available_resources()["object_store_memory"] <= stores_bytes
    blocks = 2 * stores_bytes // (8 << 20)
    data = (
        ray.data.range(blocks, override_num_blocks=blocks)
        .map_batches(lambda batch: {"x": np.ones(1 << 20)})
        .map_batches(lambda batch: {"x": batch["x"] * 2}, num_cpus=0.5, batch_size=None)
    )
    assert sum(batch["x"].sum() for batch in data.iter_batches(batch_size=None)) == blocks * (2 << 20)


def case_error(nodes, folder):
    with pytest.raises(ray.exceptions.UserCodeException, match="ZeroDivisionError"):
        ray.data.range(10).map(lambda row: {"id": 1 // (int(row["id"]) - 5)}).take_all()


def case_released_actors(nodes, folder):
    """A pool that had all CPUs gives them back, although its blocks are still needed."""
    assert ids(padded_by_actors().sort("id")) == list(range(1, 1001))


def padded_by_actors():
    pool = ray.data.ActorPoolStrategy(size=2)
    data = ray.data.from_blocks([pd.DataFrame({"id": range(n, n + 250)}) for n in range(0, 1000, 250)])
    return data.map_batches(AddAndPad, fn_constructor_args=(1,), compute=pool, num_cpus=CPUS_PER_NODE).materialize()


class AddAndPad(Add):
    def __call__(self, batch):
        return pad(super().__call__(batch))


def pad(batch):
    """Puts a block into the store, where it is lost with its node."""
    return {**batch, "padding": np.zeros((len(batch["id"]), 1000))}


def case_killed_node_of_released_actors(nodes, folder):
    data = padded_by_actors()
    for node_id in list(nodes.workers):
        nodes.replace(node_id)
    assert sorted(ids(data)) == list(range(1, 1001))


def check_survives(fault, actors):
    data = ray.data.range(1000, override_num_blocks=10).map_batches(pad).materialize()
    if actors:
        pool = ray.data.ActorPoolStrategy(size=CPUS_PER_NODE)
        data = data.map_batches(Add, fn_constructor_args=(1, fault), compute=pool, num_cpus=1)
    else:
        data = data.map_batches(lambda batch: Add(1, fault)(batch))
    assert ids(data.sort("id")) == list(range(1, 1001))


def case_killed_worker(nodes, folder):
    check_survives(lambda: crash_once(folder / "task"), actors=False)
    check_survives(lambda: crash_once(folder / "actor"), actors=True)
    assert (folder / "task").exists() and (folder / "actor").exists()


def case_killed_node(nodes, folder):
    with nodes.on_request(folder / "task"):
        check_survives(lambda: request_fault(folder / "task"), actors=False)
    with nodes.on_request(folder / "actor"):
        check_survives(lambda: request_fault(folder / "actor"), actors=True)


if __name__ == "__main__":
    main(globals())
