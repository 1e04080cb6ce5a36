"""A weather service on four nodes: scheduling tasks, actors and bundles by strategy and by label."""

import ftray as ray
from ftray.cluster_utils import Cluster
from ftray.util.placement_group import placement_group, placement_group_table
from ftray.util.scheduling_strategies import In, NodeAffinitySchedulingStrategy, NodeLabelSchedulingStrategy

cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 1})
for region in ("north", "south", "south"):
    cluster.add_node(num_cpus=2, labels={"region": region})
ray.init(address=cluster.address)
nodes = {node["NodeID"]: node["Labels"].get("region") for node in ray.nodes()}


@ray.remote
def measure():
    return bytes(5_000_000)


@ray.remote
def forecast(*measured):
    """Returns the id of the node that it ran on."""
    return ray.get_runtime_context().get_node_id()


@ray.remote(num_cpus=1)
class Archive:
    def region(self):
        return nodes[ray.get_runtime_context().get_node_id()]


# By default ("DEFAULT") a task runs near its large arguments if that node has capacity, else on one that does.
measured = measure.options(label_selector={"region": "north"}).remote()
assert ray.get(forecast.remote(measured)) in nodes
assert ray.get(forecast.options(scheduling_strategy="DEFAULT").remote(measured)) in nodes

# "SPREAD" rotates over the nodes instead.
made = ray.get([forecast.options(scheduling_strategy="SPREAD").remote(measured) for _ in range(100)])
print(len(made), "forecasts")

# Node affinity. If the node is gone, the task fails, or with `soft` runs on another node.
for node_id, soft in ((ray.get_runtime_context().get_node_id(), False), (made[-1], True)):
    strategy = NodeAffinitySchedulingStrategy(node_id=node_id, soft=soft)
    assert ray.get(forecast.options(scheduling_strategy=strategy).remote()) == node_id

# By labels: for tasks and actors, and for each bundle of a placement group.
southern = NodeLabelSchedulingStrategy({"region": In("south")})
print("archive:", ray.get(Archive.options(scheduling_strategy=southern).remote().region.remote()))
print("not in the north:", nodes[ray.get(forecast.options(label_selector={"region": "in(south, east)"}).remote())])
group = placement_group(
    [{"CPU": 1}] * 3,
    strategy="STRICT_SPREAD",
    bundle_label_selector=[{"region": "south"}, {"region": "north"}, {"region": "south"}],
)
ray.get(group.ready())
print("bundles:", [nodes[node_id] for _, node_id in sorted(placement_group_table(group)["bundles_to_node_id"].items())])

ray.shutdown()
cluster.shutdown()
