"""Ray Serve. The head with the controller has its proxy on PORT, and the two nodes share NODE_PORT for theirs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter

from ftray.cluster_utils import free_ports

PORT, NODE_PORT = free_ports(2)
os.environ.setdefault("RAY_SERVE_WORKER_PROXY_HTTP_PORT", str(NODE_PORT))  # Nodes read it when they import Serve.
os.environ.setdefault("TEST_WORKER_NODE_HTTP_PORT", str(NODE_PORT))  # This is its name before Ray 2.57.

import grpc  # noqa: E402
import httpx  # noqa: E402
import pytest  # noqa: E402
import ray  # noqa: E402
import yaml  # noqa: E402
from cases import main, until  # noqa: E402
from fastapi import FastAPI, HTTPException  # noqa: E402
from fastapi.responses import StreamingResponse  # noqa: E402
from pydantic import BaseModel  # noqa: E402
from ray import serve  # noqa: E402
from ray.serve.config import DeploymentActorConfig  # noqa: E402

RAY_VERSION = tuple(int(part) for part in ray.__version__.split(".")[:2])
QUICK = {"health_check_period_s": 1, "graceful_shutdown_wait_loop_s": 0.2, "logging_config": {"log_level": "WARNING"}}


def run(application, **options):
    serve.start(http_options={"port": PORT})
    return serve.run(application, **options)


def get(path="/", port=PORT):
    """The answer's text; None if there is no good answer."""
    with contextlib.suppress(httpx.TransportError):
        response = httpx.get(f"http://127.0.0.1:{port}{path}", timeout=60, trust_env=False)
        return response.text if response.is_success else None


def replicas(name):
    """The details of a deployment's running replicas."""
    details = serve.context._get_global_client().get_serve_details()
    return [x for x in details["applications"]["default"]["deployments"][name]["replicas"] if x["state"] == "RUNNING"]


def controller():
    return serve.context._get_global_client().get_serve_details()["controller_info"]


@contextlib.contextmanager
def load(request, threads=2):
    """Calls `request` over and over during the block. Gives a count of its results and of its errors' texts."""
    outcomes = Counter()
    ended = threading.Event()

    def repeat():
        while not ended.wait(0.02):
            try:
                outcomes[request()] += 1
            except Exception as error:
                outcomes[repr(error)] += 1

    running = []
    try:
        # The first request goes alone. Threads that first use a handle together each give it a router, on Ray too, and
        # the idle routers' reports then hide the load from Serve's autoscaler.
        for _ in range(threads):
            running.append(threading.Thread(target=repeat))
            running[-1].start()
            until(lambda: outcomes, "a request is answered")
        yield outcomes
    finally:
        ended.set()
        for thread in running:
            thread.join()


@serve.deployment(num_replicas=2, max_replicas_per_node=1, ray_actor_options={"num_cpus": 0.5}, **QUICK)
class Version:
    def __init__(self, version):
        self.version = version

    def __call__(self, request=None):
        return self.version


@serve.deployment(ray_actor_options={"num_cpus": 0.5}, max_ongoing_requests=20, **QUICK)
class Worker:
    def double(self, x):
        return 2 * x

    def fail(self):
        raise KeyError("no such thing")

    def count(self, n):
        yield from range(n)

    async def hang(self, marker):
        marker.write_text("began")
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            marker.write_text("cancelled")
            raise

    @serve.batch(max_batch_size=4, batch_wait_timeout_s=60)
    async def batched(self, values):
        return [(value, len(values)) for value in values]


def case_handles(nodes, folder):
    handle = run(Worker.bind())
    assert [x.result() for x in [handle.double.remote(x) for x in range(50)]] == list(range(0, 100, 2))
    assert handle.double.remote(handle.double.remote(3)).result() == 12
    assert len(handle.double.remote(bytes(1 << 20)).result()) == 2 << 20
    assert ray.get(handle.double.remote(4)._to_object_ref_sync()) == 8
    with pytest.raises(KeyError, match="no such thing"):
        handle.fail.remote().result()
    assert list(handle.options(stream=True).count.remote(300)) == list(range(300))
    assert [x.result() for x in [handle.batched.remote(x) for x in range(8)]] == [(x, 4) for x in range(8)]

    marker = folder / "hang"
    response = handle.hang.remote(marker)
    until(marker.exists, "the request runs")
    response.cancel()
    until(lambda: marker.read_text() == "cancelled", "the replica sees the cancellation")


def case_replicas_take_grpc_calls_only_from_the_cluster(nodes, folder):
    handle = run(Worker.bind()).options(_by_reference=False)
    assert handle.double.remote(21).result() == 42
    assert list(handle.options(stream=True).count.remote(3)) == [0, 1, 2]
    actor = ray.get_actor(replicas("Worker")[0]["actor_name"], namespace="serve")
    port = ray.get(actor.__ray_call__.remote(lambda replica: replica._replica_impl._internal_grpc_port))
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel, pytest.raises(grpc.RpcError) as refused:
        channel.unary_unary("/ray.serve.ASGIService/HandleRequest")(b"")
    assert refused.value.code() is grpc.StatusCode.UNAVAILABLE


class Order(BaseModel):
    count: int


def case_fastapi_with_composition_and_streaming(nodes, folder):
    app = FastAPI()
    app.state.price = 3

    @serve.deployment(ray_actor_options={"num_cpus": 0.5}, **QUICK)
    @serve.ingress(app)
    class Shop:
        def __init__(self, worker):
            self.worker = worker

        @app.post("/orders")
        async def order(self, order: Order):
            if not isinstance(order, Order) or order.count < 0:
                raise HTTPException(409, "a negative count")
            return {"total": await self.worker.double.remote(order.count) * app.state.price}

        @app.get("/lines")
        def lines(self):
            return StreamingResponse(f"{x}\n" async for x in self.worker.options(stream=True).count.remote(5))

    run(Shop.bind(Worker.bind()))
    with httpx.Client(base_url=f"http://127.0.0.1:{PORT}", timeout=60, trust_env=False) as client:
        assert (answer := client.post("/orders", json={"count": 7})).json() == {"total": 42}, answer.text
        assert client.post("/orders", json={"count": -1}).status_code == 409
        assert client.post("/orders", json={"count": "many"}).status_code == 422
        assert client.get("/lines").text.split() == list("01234")
        assert "/orders" in client.get("/openapi.json").json()["paths"]


def case_autoscaling(nodes, folder):
    scaling = {
        "min_replicas": 0, "max_replicas": 3, "target_ongoing_requests": 1, "upscale_delay_s": 0,
        "downscale_delay_s": 15, "metrics_interval_s": 1, "look_back_period_s": 4,
    }  # fmt: skip

    @serve.deployment(autoscaling_config=scaling, ray_actor_options={"num_cpus": 0.5}, **QUICK)
    async def slow():
        await asyncio.sleep(0.5)
        return "done"

    handle = run(slow.bind())
    with load(lambda: handle.remote().result(), threads=6) as outcomes:
        until(lambda: len(replicas("slow")) == 3, "three replicas run")
    until(lambda: not replicas("slow"), "no replica is left")
    assert set(outcomes) == {"done"} and handle.remote().result() == "done"


def case_placement(nodes, folder):
    run(Version.options(num_replicas=2).bind("one"))
    assert {x["node_id"] for x in replicas("Version")} == set(nodes.workers)
    grouped = Worker.options(placement_group_bundles=[{"CPU": 1}, {"CPU": 1}], placement_group_strategy="STRICT_SPREAD")
    assert run(grouped.bind()).double.remote(1).result() == 2
    assert [row["state"] for row in ray.util.placement_group_table().values()] == ["CREATED"]
    serve.delete("default")
    until(lambda: ray.available_resources().get("CPU") == 4, "all CPUs are free")


def case_a_replica_waits_for_a_node_that_fits(nodes, folder):
    serve.start(http_options={"port": PORT})
    picky = Version.options(num_replicas=1, max_replicas_per_node=None, ray_actor_options={"resources": {"rare": 1}})
    (handle,) = serve.run_many([serve.RunTarget(picky.bind("found"))], wait_for_applications_running=False)
    with pytest.raises(TimeoutError):
        handle.remote().result(timeout_s=10)  # Three failed starts would take less.
    assert serve.status().applications["default"].status == "DEPLOYING"
    node = nodes.cluster.add_node(num_cpus=1, resources={"rare": 1})
    assert handle.remote().result(timeout_s=60) == "found"
    serve.delete("default")
    nodes.cluster.remove_node(node, allow_graceful=False)


def case_deployment_actors(nodes, folder):
    @ray.remote(num_cpus=0)
    class Tally:
        count = 0

        def add(self):
            self.count += 1
            return self.count

    @serve.deployment(deployment_actors=[DeploymentActorConfig(name="tally", actor_class=Tally)], **QUICK)
    async def counted():
        return await serve.get_deployment_actor("tally").add.remote()

    handle = run(counted.bind())
    assert [handle.remote().result() for _ in range(3)] == [1, 2, 3]


def case_rolling_update(nodes, folder):
    handle = run(Version.bind("one"))
    with load(lambda: handle.remote().result()) as by_handle, load(get) as by_http:
        run(Version.bind("two"))
        until(lambda: by_handle["two"] and by_http["two"], "the new version answers")
    assert set(by_handle) == set(by_http) == {"one", "two"}, (by_handle, by_http)


APPLICATION = """
from ray import serve

@serve.deployment
def hello():
    return "hello"

app = hello.bind()
"""


def case_commands(nodes, folder):
    serve.shutdown()
    (folder / "greeter.py").write_text(APPLICATION)
    command = [sys.executable, "-m", "ftray.cli", "run", "serve"]
    where = {"cwd": folder, "env": {**os.environ, "RAY_ADDRESS": nodes.cluster.address}}

    def output(*words):
        return subprocess.run([*command, *words], stdout=subprocess.PIPE, text=True, check=True, **where).stdout

    assert yaml.safe_load(output("status"))["applications"] == {}
    output("start", f"--http-port={PORT}")
    output("run", "--working-dir=.", "--non-blocking", "greeter:app")
    assert get() == "hello"
    assert yaml.safe_load(output("status"))["applications"]["default"]["status"] == "RUNNING"

    application = {"name": "second", "route_prefix": "/second", "import_path": "greeter:app"}
    (folder / "config.yaml").write_text(yaml.dump({"http_options": {"port": PORT}, "applications": [application]}))
    output("deploy", "config.yaml")
    until(lambda: get("/second"), "the second application answers")
    assert yaml.safe_load(output("config"))["name"] == "second"
    output("shutdown", "--yes")
    assert get() is None


def case_killed_replica_and_node(nodes, folder):
    handle = run(Version.bind("one"))
    first, second = replicas("Version")
    os.kill(first["pid"], signal.SIGKILL)
    until(lambda: len({x["pid"] for x in replicas("Version")} - {first["pid"]}) == 2, "the replica is replaced")
    nodes.replace(second["node_id"])
    until(lambda: {x["node_id"] for x in replicas("Version")} == set(nodes.workers), "each node has a replica")
    assert {handle.remote().result() for _ in range(20)} == {get() for _ in range(20)} == {"one"}


def case_killed_node_with_notice(nodes, folder):
    if RAY_VERSION < (2, 60):
        return  # Serve asks which nodes are draining from Ray 2.60 on.
    handle = run(Version.options(max_replicas_per_node=None).bind("one"))
    leaving = replicas("Version")[0]["node_id"]
    with load(lambda: handle.remote().result()) as outcomes:
        nodes.replace(leaving, notice_s=60)
        until(lambda: sum(x["node_id"] != leaving for x in replicas("Version")) == 2, "two replicas run elsewhere")
    assert set(outcomes) == {"one"}, outcomes


def case_killed_majority_of_heads(nodes, folder):
    handle = run(Version.bind("one"))
    assert handle.remote().result() == until(lambda: get(port=NODE_PORT), "a node's proxy answers") == "one"
    until(lambda: set(serve.status().proxies.values()) == {"HEALTHY"}, "all proxies are up")
    others = [index for index, head in enumerate(nodes.cluster.heads) if head.node_id != controller()["node_id"]]
    with load(lambda: handle.remote().result()) as by_handle, load(lambda: get(port=NODE_PORT)) as by_http:
        for index in others:
            nodes.cluster.kill_head(index)
        enough = by_http.total() + 200  # for several of the controller's timeouts
        try:
            until(lambda: by_http.total() > enough, "requests are answered")
        finally:
            nodes.cluster.restart_heads(others)
    assert set(by_handle) == set(by_http) == {"one"}, (by_handle, by_http)
    assert run(Version.bind("two")).remote().result() == "two"


def case_killed_heads_with_the_controller(nodes, folder):
    """Each head in turn, so one of them leads when it dies."""
    cluster = nodes.cluster
    handle = run(Version.bind("one"))
    until(lambda: len(serve.status().proxies) == 3 and set(serve.status().proxies.values()) == {"HEALTHY"}, "proxies")
    pids = {x["pid"] for x in replicas("Version")}
    with load(lambda: handle.remote().result()) as by_handle, load(lambda: get(port=NODE_PORT)) as by_http:
        for index in (cluster.leader(), None, None):
            before = controller()["node_id"]
            index = [head.node_id for head in cluster.heads].index(before) if index is None else index
            killed = cluster.heads[index].node_id
            began = time.monotonic()
            cluster.kill_head(index)
            until(lambda killed=killed: controller()["node_id"] != killed, "the controller is on a live head")
            print(
                f"the controller {'is back' if killed == before else 'answers'} after {time.monotonic() - began:.1f} s"
            )
            assert until(get, "the head's proxy answers") == "one"
            cluster.restart_head(index)
    assert set(by_handle) == set(by_http) == {"one"}, (by_handle, by_http)
    assert {x["pid"] for x in replicas("Version")} == pids
    assert run(Version.bind("two")).remote().result() == "two"


def case_killed_cluster(nodes, folder):
    """No program deploys the application again."""
    run(Version.bind("kept"))
    ray.shutdown()
    cluster = nodes.cluster
    processes = [*cluster.heads, *nodes.workers.values()]
    for each in processes:
        os.kill(each.pid, signal.SIGSTOP)  # so that none sees another die
    for index in range(3):
        cluster.kill_head(index)
    for node in nodes.workers.values():
        node.stop(signal.SIGKILL)
        cluster.nodes.remove(node)
    until(lambda: get() is None and get(port=NODE_PORT) is None, "the proxies are gone")
    cluster.restart_heads(range(3))
    nodes.workers.clear()
    nodes.add()
    nodes.add()
    assert until(get, "the application answers") == "kept"
    nodes.connect()
    if RAY_VERSION < (2, 57):
        serve.context._set_global_client(None)  # These versions keep the client of the session that has ended.
    assert serve.get_app_handle("default").remote().result() == "kept"


if __name__ == "__main__":
    main(globals())
