"""Embeds a table of texts with Ray Data, while two nodes are killed and replaced.

ftray run embed_table.py
"""

import itertools

import numpy as np
import ray
from encoder import Encoder
from ray.cluster_utils import Cluster

THINGS = ("kettle", "bicycle", "printer", "tent", "piano", "lamp", "camera", "sofa")
EVENTS = ("arrived late", "broke at once", "works well", "was too expensive", "is the wrong colour")
TEXTS = [f"Review {n}: the {thing} {event}." for n, thing, event in itertools.product(range(50), THINGS, EVENTS)]


class Embed(Encoder):
    def __call__(self, batch):
        return {"id": batch["id"], "vector": self.encode(batch["text"])}


def main():
    with Cluster(heads=3, nodes=2, num_cpus=2, head_num_cpus=0) as cluster:
        victims = list(cluster.nodes)
        ray.init(address=cluster.add_node(num_cpus=0).session_dir, log_to_driver=False)
        table = ray.data.from_items([{"id": n, "text": text} for n, text in enumerate(TEXTS)], override_num_blocks=40)
        pool = ray.data.ActorPoolStrategy(size=2)
        embedded = table.map_batches(Embed, batch_size=50, compute=pool, num_cpus=1, scheduling_strategy="SPREAD")

        rows = []
        for row in embedded.iter_rows():
            rows.append(row)
            if len(rows) in (100, 600):
                cluster.remove_node(victims.pop(), allow_graceful=False)
                cluster.add_node(num_cpus=2)
                print(f"a node was killed after {len(rows)} rows")

    rows.sort(key=lambda row: row["id"])
    assert [row["id"] for row in rows] == list(range(len(TEXTS)))
    np.testing.assert_allclose([row["vector"] for row in rows[::20]], Encoder().encode(TEXTS[::20]), atol=1e-4)
    print(f"each of {len(rows)} texts has one vector")


if __name__ == "__main__":
    main()
