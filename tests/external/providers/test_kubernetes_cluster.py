"""The chart's pods run under the test kubelet, and form a real cluster."""

from __future__ import annotations

import base64
import contextlib
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from external.providers.control_plane import CHART, ControlPlane, Json, control_plane, until
from external.providers.kubelet import IMAGE, REBUILT_IMAGE, Kubelet, Pod, kubelet
from support.machines import Program, why_not

HEADS = [f"demo-ftray-head-{index}" for index in range(3)]
WORKER = {"resources": {"CPU": 1, "memory": "1GiB"}, "maxNodes": 2, "objectStoreMemory": "64MiB"}
VALUES = {
    "nodeTypes": {"default": WORKER},
    "autoscaling": {"idleTimeoutSeconds": 3},
    "heads": {"storage": {"keep": False}},
}

JOB = """
import os, sys
import ftray
from support.programs.autoscaled_job import run_autoscaled_job
from ftray.operations.admin.autoscaling import read_spec
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.autoscaler.provider import ClusterAccess
from ftray.autoscaler.providers import create_provider
from ftray.base.wire.handshake import cluster_id_of

def ask(text):
    print(text)
    sys.stdin.readline()

ftray.init()
with ClusterConnection(locate(os.environ["FTRAY_ADDRESS"])) as connection:
    spec = read_spec(connection)
    cluster_id = cluster_id_of(connection.address.token).hex()
    provider = create_provider(spec, ClusterAccess(name=spec.name, cluster_id=cluster_id, token=""))
    run_autoscaled_job(
        connection, provider.machines, lambda machine: ask(f"kill {machine.name}"), lambda: ask("lose the leader"), 120
    )
print("done")
"""
COUNT = """
import ftray

@ftray.remote(durable=True, num_cpus=1, name="counter", lifetime="detached", get_if_exists=True)
class Counter:
    value = 0

    def add(self):
        self.value += 1
        return self.value

ftray.init(namespace="team")
print(ftray.get(Counter.remote().add.remote()))
"""
DRAIN = """
import os, socket, sys
import ftray

ftray.init()

@ftray.remote(num_cpus=1, max_retries=0)
def make():
    return socket.gethostname(), os.path.exists("/var/run/secrets"), bytes(1_000_000)

@ftray.remote(num_cpus=1, max_restarts=1)
class Host:
    def name(self):
        return socket.gethostname()

made = make.remote()
ftray.wait([made], fetch_local=False)
host = Host.remote()
print("on", first := ftray.get(host.name.remote()))
sys.stdin.readline()
assert ftray.get(made) == (first, False, bytes(1_000_000))
assert ftray.get(host.name.remote()) != first
print("done")
"""


class Cluster:
    """An installed chart, and a pod for clients."""

    def __init__(self, plane: ControlPlane, kubelet: Kubelet, namespace: str) -> None:
        self.plane = plane
        self.kubelet = kubelet
        self.namespace = namespace
        self.api = f"/api/v1/namespaces/{namespace}"
        self._statefulset = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/demo-ftray-head"

    def apply(self, values: Json) -> None:
        self.plane.helm(self.namespace, "upgrade", "--install", "demo", CHART, values=values)
        self.wait_for_heads()

    def wait_for_heads(self) -> None:
        def rolled_out() -> bool:
            found = self.plane.call("GET", self._statefulset)
            status = found["status"]
            return (
                status.get("observedGeneration") == found["metadata"]["generation"]
                and status.get("readyReplicas") == status.get("updatedReplicas") == len(HEADS)
                and all(map(self.is_ready, HEADS))
            )

        until(rolled_out, "three ready heads")

    def is_ready(self, name: str) -> bool:
        pods = self.plane.items(f"{self.api}/pods", fieldSelector=f"metadata.name={name}")
        conditions = [each for pod in pods for each in pod["status"].get("conditions", ())]
        return any((each["type"], each["status"]) == ("Ready", "True") for each in conditions)

    def start_client(self) -> Pod:
        """A pod like the heads', with their account so that the job can list machines."""
        spec = self.plane.call("GET", self._statefulset)["spec"]["template"]["spec"]
        head = spec["containers"][0]
        container = {
            "name": "client", "image": IMAGE, "command": ["sleep", "infinity"],
            "securityContext": head["securityContext"],
            "env": [*head["env"], {"name": "FTRAY_ADDRESS", "value": f"demo-ftray.{self.namespace}.svc:6380"}],
            "volumeMounts": [each for each in head["volumeMounts"] if each["name"] != "state"],
        }  # fmt: skip
        spec |= {"containers": [container], "terminationGracePeriodSeconds": 0}
        self.plane.call("POST", f"{self.api}/pods", {"metadata": {"name": "client"}, "spec": spec})
        until(lambda: self.is_ready("client"), "the client's pod")
        return self.kubelet.pod("client")

    def ftray(self, pod: str, *arguments: str) -> Json:
        return json.loads(self.kubelet.pod(pod).run("ftray", *arguments, "--json"))

    def leader(self) -> str:
        heads = self.ftray("client", "heads", "list")["heads"]
        (leader,) = [each for each in heads if each["role"] == "leader"]
        return next(name for name in HEADS if f"{name}." in leader["endpoint"])

    def delete(self, pod: str, **query: Any) -> None:
        self.plane.call("DELETE", f"{self.api}/pods/{pod}", **query)

    def program(self, code: str) -> contextlib.closing[Program]:
        return contextlib.closing(Program(self.kubelet.pod("client").start(sys.executable, "-c", code)))


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ControlPlane, Kubelet]]:
    if why_not():
        pytest.skip(why_not())
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as plane, kubelet(plane) as running:
        yield plane, running


@pytest.fixture
def cluster(servers: tuple[ControlPlane, Kubelet]) -> Iterator[Cluster]:
    plane, running = servers
    cluster = Cluster(plane, running, plane.new_namespace())
    earlier = len(running.pods)
    yield cluster
    for pod in list(running.pods.values())[earlier:]:  # pytest shows this for a failed test.
        print(f"--- {pod.name} {pod.exit_codes}\n{pod.log.read_text()[-3_000:]}")
    plane.helm(cluster.namespace, "uninstall", "demo")
    plane.http.delete(f"{cluster.api}/pods/client")
    until(lambda: not plane.items(f"{cluster.api}/pods"), "the end of all pods")


def test_a_job_grows_the_cluster_survives_losses_and_shrinks_it(cluster: Cluster) -> None:
    cluster.apply(VALUES)
    assert len({pod["spec"]["nodeName"] for pod in cluster.plane.items(f"{cluster.api}/pods")}) == len(HEADS)
    cluster.start_client()
    with cluster.program(JOB) as job:
        victim = cluster.kubelet.pod(job.read("kill "))
        leader = cluster.kubelet.pod(cluster.leader())
        victim.signal(signal.SIGKILL)
        job.go_on()
        job.read("lose the leader")
        cluster.delete(leader.name, gracePeriodSeconds=0)
        until(lambda: leader.exit_codes, "the leader's end")
        job.go_on()
        job.read("done")
    cluster.wait_for_heads()
    assert cluster.kubelet.pod(leader.name).machine.address != leader.machine.address


def test_a_deleted_pod_drains_over_tls(cluster: Cluster, tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, "-m", "ftray.cli", "certs", "create", tmp_path / "tls"], check=True, capture_output=True
    )
    files = {name: (tmp_path / "tls" / name).read_bytes() for name in ("ca.crt", "tls.crt", "tls.key")}
    data = {name: base64.b64encode(content).decode() for name, content in files.items()}
    cluster.plane.call("POST", f"{cluster.api}/secrets", {"metadata": {"name": "certificates"}, "data": data})
    cluster.apply(VALUES | {"tls": {"existingSecret": "certificates"}, "autoscaling": {"idleTimeoutSeconds": 600}})
    cluster.start_client()
    with cluster.program(DRAIN) as program:
        worker = cluster.kubelet.pod(program.read("on "))
        cluster.delete(worker.name)
        assert until(lambda: worker.exit_codes, "the worker's end") == [0]
        program.go_on()
        program.read("done")


def test_heads_survive_upgrades_evictions_and_a_lost_majority(cluster: Cluster) -> None:
    cluster.apply(VALUES)
    client = cluster.start_client()
    old = [cluster.kubelet.pod(name) for name in HEADS]
    job = client.run("ftray", "job", "submit", "--submission-id=before", "--", "python", "-c", "print(6 * 7)")
    assert "42" in job

    cluster.apply(
        VALUES
        | {"nodeTypes": {"default": WORKER | {"minNodes": 1}, "typo": WORKER | {"image": "ftrya", "minNodes": 1}}}
    )
    assert [each.exit_codes for each in old] == [[0]] * len(HEADS)
    assert "SUCCEEDED" in client.run("ftray", "job", "status", "before").upper()
    until(lambda: "ImagePullBackOff" in client.run("ftray", "status"), "the reason in the status")
    until(lambda: cluster.ftray("client", "status")["cluster"]["resources"]["total"].get("CPU"), "the new minimum")

    survivor, *frozen = (cluster.kubelet.pod(name) for name in HEADS)
    with contextlib.ExitStack() as outages:
        for head in frozen:
            outages.enter_context(head.unplugged())
        until(lambda: not cluster.is_ready(survivor.name), "the survivor to be unready")
        assert survivor.is_live()
    cluster.wait_for_heads()

    def evict(name: str) -> int:
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return cluster.plane.http.post(f"{cluster.api}/pods/{name}/eviction", json=body).status_code

    with cluster.kubelet.starting_nothing():
        until(lambda: evict(HEADS[0]) == 201, "the budget to allow an eviction")
        assert evict(HEADS[1]) == 429
    cluster.wait_for_heads()


def test_another_image_stops_all_old_pods_before_a_new_head_starts(cluster: Cluster) -> None:
    def images_of_nodes() -> list[str]:
        pods = cluster.plane.items(f"{cluster.api}/pods", labelSelector="app.kubernetes.io/component=worker")
        return [each["spec"]["containers"][0]["image"] for each in pods if cluster.is_ready(each["metadata"]["name"])]

    values = VALUES | {"nodeTypes": {"default": WORKER | {"minNodes": 1}}}
    cluster.apply(values)
    client = cluster.start_client()
    assert until(images_of_nodes, "a node") == [IMAGE]
    assert client.run(sys.executable, "-c", COUNT).split()[-1] == "1"
    old = [cluster.kubelet.pod(name) for name in HEADS]

    cluster.apply(values | {"image": {"tag": REBUILT_IMAGE.partition(":")[2]}})
    first = cluster.kubelet.pod(HEADS[2]).log.read_text()
    assert all(f"stopping {each.name}" in first and each.exit_codes == [0] for each in old[:2])
    until(lambda: images_of_nodes() == [REBUILT_IMAGE], "a new node")
    assert client.run(sys.executable, "-c", COUNT).split()[-1] == "2"


def test_a_head_that_lost_its_volume_is_replaced(cluster: Cluster) -> None:
    def lose_volume() -> Pod:
        old = cluster.kubelet.pod(lost)
        cluster.plane.call("DELETE", f"{cluster.api}/persistentvolumeclaims/state-{lost}")
        cluster.delete(lost)
        until(lambda: cluster.kubelet.pod(lost) is not old, "a pod with a new volume")
        return cluster.kubelet.pod(lost)

    lost = HEADS[2]
    values = VALUES | {"nodeTypes": {"default": None}}
    cluster.apply(values)
    refused = lose_volume()
    until(lambda: refused.exit_codes, "the refusal")
    cluster.plane.helm(cluster.namespace, "upgrade", "demo", CHART, "--set=heads.rejoin=true", values=values)
    until(lambda: cluster.kubelet.pod(lost) is not refused and cluster.is_ready(lost), "the new head")
    address = f"{lost}.demo-ftray-heads.{cluster.namespace}.svc:6380"
    cluster.ftray(lost, "heads", "replace", address, address)
    cluster.wait_for_heads()
    roles = sorted(each["role"] for each in cluster.ftray(lost, "heads", "list")["heads"])
    assert roles == ["follower", "follower", "leader"]
