"""The chart and the provider against a real control plane. No kubelet runs, so pods stay pending."""

from __future__ import annotations

import base64
import contextlib
import secrets
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from external.providers.control_plane import CHART, ControlPlane, Json, control_plane, until

from ftray.autoscaler.cluster_file import read_cluster_file
from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, Machine, MachineState, ProviderError
from ftray.autoscaler.providers import create_provider
from ftray.autoscaler.spec import ClusterSpec

ACCESS = ClusterAccess(name="demo-ftray", cluster_id="ab" * 16, token="cd" * 32)


class Release:
    """The chart, installed in a namespace of its own."""

    def __init__(self, plane: ControlPlane, values: Json | None = None) -> None:
        self.plane = plane
        self.namespace = plane.new_namespace()
        self.api = f"/api/v1/namespaces/{self.namespace}"
        self.notes = self.helm("install", "demo", CHART, values=values)
        self.head_token = plane.token_of(self.namespace, "demo-ftray-head")

    def helm(self, *arguments: str, **options: Any) -> str:
        return self.plane.helm(self.namespace, *arguments, **options)

    def spec(self) -> ClusterSpec:
        path = self.plane.folder / "cluster.toml"
        path.write_text(self.plane.call("GET", f"{self.api}/configmaps/demo-ftray")["data"]["cluster.toml"])
        return read_cluster_file(str(path)).spec

    def provider(self, access: ClusterAccess = ACCESS, token: str = "", url: str | None = None, **options: Any) -> Any:
        """Configured by the chart, with the heads' service account."""
        spec = self.spec()
        options["kubeconfig"] = self.plane.kubeconfig("head", token or self.head_token, self.namespace, url)
        return create_provider(msgspec.structs.replace(spec, provider_options=spec.provider_options | options), access)

    def launch(self) -> Launch:
        return Launch(launch_id=secrets.token_hex(8), node_type=self.spec().node_types[0], arguments=("start",))

    def workers(self) -> list[Json]:
        return self.plane.items(f"{self.api}/pods", labelSelector="app.kubernetes.io/component=worker")

    def token(self) -> str:
        data = self.plane.call("GET", f"{self.api}/secrets/demo-ftray-token")["data"]
        return base64.b64decode(data["token"]).decode()


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


@pytest.fixture
def release(plane: ControlPlane) -> Release:
    return Release(plane)


def failure_of(call: Any, *arguments: Any) -> ProviderError:
    with pytest.raises(ProviderError) as caught:
        call(*arguments)
    return caught.value


# --- the chart --------------------------------------------------------------------------------------------------------


def test_the_chart_passes_lint(plane: ControlPlane) -> None:
    assert "0 chart(s) failed" in plane.helm("default", "lint", "--strict", CHART)


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"heads": {"replicas": 2}}, "replicas"),
        ({"nodeTypes": {"default": {"maxNode": 3}}}, "maxNode"),
        ({"nodeTypes": {"gpu": {"resources": {"GPU": 1}}}}, "maxNodes"),
        ({"nodeTypes": {"default": {"resources": {"CPU": -1}}}}, "CPU"),
        ({"nodeTypes": {"default": {"minNodes": 11}}}, "minNodes"),
        ({"nodeTypes": {"default": {"objectStoreMemory": "much"}}}, "objectStoreMemory"),
    ],
)
def test_invalid_values_are_named(plane: ControlPlane, values: Json, key: str) -> None:
    assert key in plane.helm("default", "template", CHART, values=values, fails=True)


@pytest.mark.parametrize("name", ["1.a", "x" * 53])
def test_any_release_name_gives_heads(plane: ControlPlane, name: str) -> None:
    namespace = plane.new_namespace()
    plane.helm(namespace, "install", name, CHART)
    until(lambda: len(plane.items(f"/api/v1/namespaces/{namespace}/pods")) == 3, "three heads")


def test_the_token_outlives_upgrades_and_reinstallation(release: Release) -> None:
    token = release.token()
    assert len(bytes.fromhex(token)) == 32 and token not in release.notes
    release.helm("upgrade", "demo", CHART, values={"nodeTypes": {"default": {"maxNodes": 4}}})
    assert (release.token(), release.spec().node_types[0].max_nodes) == (token, 4)
    assert "must stay 3" in release.helm("upgrade", "demo", CHART, values={"heads": {"replicas": 5}}, fails=True)
    release.helm("uninstall", "demo")
    release.helm("install", "demo", CHART)
    assert release.token() == token


def test_values_reach_the_pod(plane: ControlPlane) -> None:
    toleration = {"key": "gpu", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3_000_000}
    gpu = {
        "resources": {"CPU": 1.5, "GPU": 2, "memory": 3 << 30}, "maxNodes": 2, "labels": {"note": 'a "b" <ü>\n'},
        "image": "cuda:1", "nodeSelector": {"pool": "gpu"}, "tolerations": [toleration],
        "ephemeralStorage": "10GiB",
        "podTemplate": {"spec": {"containers": [{"name": "ftray", "env": [{"name": "B", "value": "2"}]}]}},
    }  # fmt: skip
    values = {
        "nodeTypes": {"default": None, "gpu": gpu}, "env": [{"name": "A", "value": "1"}],
        "token": {"existingSecret": "mine", "key": "hex"}, "tls": {"existingSecret": "certificates"},
        "podTemplate": {"metadata": {"annotations": {"team": "x"}}},
    }  # fmt: skip
    release = Release(plane, values)
    assert [(each.name, each.labels) for each in release.spec().node_types] == [("gpu", gpu["labels"])]
    assert not plane.items(f"{release.api}/secrets", fieldSelector="type=Opaque")
    release.provider().launch(release.launch())
    (pod,) = release.workers()
    spec = pod["spec"]
    container = pod["spec"]["containers"][0]
    assert container["resources"]["limits"] == {"cpu": "1500m", "memory": "5816101547", "nvidia.com/gpu": "2"}
    assert (container["image"], spec["nodeSelector"], spec["tolerations"][0]) == ("cuda:1", {"pool": "gpu"}, toleration)
    environ = {each["name"]: each.get("value") or each["valueFrom"] for each in container["env"]}
    assert container["resources"]["requests"]["ephemeral-storage"] == str(10 << 30)
    assert (environ["FTRAY_SPILL_BYTES_MAX"], environ["FTRAY_STOP_DRAIN_MS"]) == (str(8 << 30), "50000")
    assert environ["FTRAY_TOKEN"] == {"secretKeyRef": {"name": "mine", "key": "hex"}}
    assert (environ["A"], environ["B"], pod["metadata"]["annotations"]["team"]) == ("1", "2", "x")
    assert [each["name"] for each in spec["volumes"]] == ["tmp", "shm", "tls"]  # No service account token.


@pytest.mark.parametrize(("drain_s", "expected_ms"), [(50, "12000"), (0, "0")])
def test_a_spot_pod_drains_within_its_notice(plane: ControlPlane, drain_s: int, expected_ms: str) -> None:
    spot = {"nodeSelector": {"cloud.google.com/gke-spot": "true"}}
    release = Release(plane, {"drainSeconds": drain_s, "nodeTypes": {"default": spot}, "heads": {"replicas": 1}})
    release.provider().launch(release.launch())
    assert {"name": "FTRAY_STOP_DRAIN_MS", "value": expected_ms} in release.workers()[0]["spec"]["containers"][0]["env"]
    until(lambda: len(plane.items(f"{release.api}/pods")) == 2, "the only head")
    for pod in plane.items(f"{release.api}/pods"):
        assert pod["metadata"]["annotations"]["karpenter.sh/do-not-disrupt"] == "true"


def test_the_scheduler_keeps_heads_off_spot_machines(release: Release) -> None:
    plane = release.plane
    head = plane.call("GET", f"/apis/apps/v1/namespaces/{release.namespace}/statefulsets/demo-ftray-head")
    spec = head["spec"]["template"]["spec"]
    markets = [
        ("cloud.google.com/gke-spot", "true"), ("cloud.google.com/gke-preemptible", "true"),
        ("kubernetes.azure.com/scalesetpriority", "spot"), ("karpenter.sh/capacity-type", "spot"),
        ("eks.amazonaws.com/capacityType", "SPOT"), ("karpenter.sh/capacity-type", "on-demand"), ("rack", "a"),
    ]  # fmt: skip

    def is_scheduled(name: str, labels: dict[str, str]) -> bool:
        """Offers one machine to a pod with the heads' affinity. Its taint keeps the pods of other tests away."""
        taints = [{"key": "test", "effect": "NoSchedule"}]
        machine = {"metadata": {"name": name, "labels": labels | {"name": name}}, "spec": {"taints": taints}}
        plane.call("POST", "/api/v1/nodes", machine | {"status": {"capacity": {"pods": "9"}}})
        container = {key: spec["containers"][0][key] for key in ("name", "image", "securityContext")}
        pod = {key: spec[key] for key in ("affinity", "securityContext", "serviceAccountName")}
        pod |= {"containers": [container], "nodeSelector": {"name": name}, "tolerations": [{"operator": "Exists"}]}
        plane.call("POST", f"{release.api}/pods", {"metadata": {"name": name}, "spec": pod})

        def verdict() -> str:
            conditions = plane.call("GET", f"{release.api}/pods/{name}")["status"].get("conditions", [{}])
            has_seen_machine = f"0/{len(plane.items('/api/v1/nodes'))} " in conditions[0].get("message", "")
            return "True" if conditions[0].get("status") == "True" else "False" if has_seen_machine else ""

        return until(verdict, "the scheduler's verdict") == "True"

    try:
        found = [is_scheduled(f"m{number}", dict([label])) for number, label in enumerate(markets)]
    finally:
        plane.call("DELETE", "/api/v1/nodes")
    assert found == [False] * 5 + [True] * 2
    assert "nodeAffinity" not in release.helm("template", CHART, values={"heads": {"allowSpot": True}})
    assert "capacityType" not in release.helm("template", CHART, "--api-versions=auto.gke.io/v1")


def test_the_accounts_may_do_no_more_than_they_need(release: Release) -> None:
    def rights(account: str, namespace: str) -> set[tuple[str, ...]]:
        with release.plane.client(release.plane.token_of(release.namespace, account)) as http:
            path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews"
            rules = http.post(path, json={"spec": {"namespace": namespace}}).json()["status"]["resourceRules"]
        return {
            (verb, resource, *rule.get("resourceNames", ()))
            for rule in rules for verb in rule["verbs"] for resource in rule["resources"]
        }  # fmt: skip

    everyones = rights("default", release.namespace)
    assert rights("demo-ftray-head", release.namespace) - everyones == {
        ("create", "pods"), ("list", "pods"), ("delete", "pods"), ("get", "configmaps", "demo-ftray"),
    }  # fmt: skip
    assert rights("demo-ftray-head", "default") == rights("demo-ftray-worker", release.namespace) == everyones


def test_uninstalling_leaves_no_pod(plane: ControlPlane) -> None:
    release = Release(plane, {"heads": {"storage": {"keep": False}}})
    provider = release.provider()
    late = release.launch()
    provider.launch(release.launch())
    until(lambda: len(plane.items(f"{release.api}/pods")) == 4, "three heads and a worker")
    release.helm("uninstall", "demo")
    assert failure_of(provider.launch, late).failure is Failure.REJECTED
    for kind in ("pods", "persistentvolumeclaims", "secrets"):
        until(lambda kind=kind: not plane.items(f"{release.api}/{kind}"), f"the end of all {kind}")


# --- the provider -----------------------------------------------------------------------------------------------------


def test_a_launch_gives_one_pod_that_another_head_finds(release: Release) -> None:
    first = release.provider()
    second = release.provider()
    launch = release.launch()
    first.launch(launch)
    second.launch(launch)
    (machine,) = until(lambda: [each for each in second.machines() if "Unschedulable" in each.reason], "the scheduler")
    assert (machine.launch_id, machine.state) == (launch.launch_id, MachineState.PENDING)
    second.terminate(machine)
    first.terminate(machine)
    assert first.machines() == release.workers() == []


def test_other_pods_are_neither_listed_nor_deleted(release: Release) -> None:
    ours = release.provider()
    launch = release.launch()
    namesake = release.provider(msgspec.structs.replace(ACCESS, cluster_id="ef" * 16))
    namesake.launch(launch)
    release.provider(msgspec.structs.replace(ACCESS, name="same-token")).launch(launch)
    ours.launch(release.launch())
    (machine,) = ours.machines()
    original = release.plane.call("GET", f"{release.api}/pods/{machine.name}")
    copy = {"metadata": {"name": "copy", "labels": original["metadata"]["labels"]}, "spec": original["spec"]}
    release.plane.call("POST", f"{release.api}/pods", copy)
    assert "already exists" in str(failure_of(ours.launch, launch))
    assert [each.name for each in ours.machines()] == [machine.name]
    for pod in release.workers():
        ours.terminate(Machine(launch_id=launch.launch_id, name=pod["metadata"]["name"], state=MachineState.ENDED))
    assert (len(release.workers()), ours.machines()) == (3, [])


def test_lists_are_complete_when_pages_expire(release: Release, monkeypatch: pytest.MonkeyPatch) -> None:
    provider = release.provider(page_size=2)
    launches = [release.launch() for _ in range(5)]
    for launch in launches:
        provider.launch(launch)
    wanted = sorted(each.launch_id for each in launches)
    statuses = []
    expire = False
    call_api = provider._client.call_api

    def watched(*arguments: Any, **options: Any) -> Any:
        if expire and len(statuses) == 1:
            release.plane.compact()
        response = call_api(*arguments, **options)
        statuses.append(response.status)
        return response

    monkeypatch.setattr(provider._client, "call_api", watched)
    assert (sorted(each.launch_id for each in provider.machines()), statuses) == (wanted, [200, 200, 200])
    statuses = []
    expire = True
    assert (sorted(each.launch_id for each in provider.machines()), statuses) == (wanted, [200, 410, 200])


def test_a_quota_refuses_new_launches_only(release: Release) -> None:
    provider = release.provider()
    launch = release.launch()
    plane = release.plane
    until(lambda: len(plane.items(f"{release.api}/pods")) == 3, "three heads")
    plane.call("POST", f"{release.api}/resourcequotas", {"metadata": {"name": "few"}, "spec": {"hard": {"pods": "4"}}})
    until(lambda: plane.call("GET", f"{release.api}/resourcequotas/few")["status"].get("used"), "the quota's status")
    provider.launch(launch)
    provider.launch(launch)
    error = failure_of(provider.launch, release.launch())
    assert error.failure is Failure.QUOTA and "ResourceQuota" in str(error)
    assert len(release.workers()) == 1


def test_a_rate_limit_gives_its_delay(release: Release) -> None:
    provider = release.provider()
    name = release.namespace
    flow = "/apis/flowcontrol.apiserver.k8s.io/v1"
    limited = {"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}
    level = {"metadata": {"name": name}, "spec": {"type": "Limited", "limited": limited}}
    rule = {
        "subjects": [{"kind": "ServiceAccount", "serviceAccount": {"name": "*", "namespace": name}}],
        "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]}],
    }
    schema = {"priorityLevelConfiguration": {"name": name}, "matchingPrecedence": 100, "rules": [rule]}
    release.plane.call("POST", f"{flow}/prioritylevelconfigurations", level)
    created = release.plane.call("POST", f"{flow}/flowschemas", {"metadata": {"name": name}, "spec": schema})
    with release.plane.client(release.head_token) as http:
        until(lambda: created["metadata"]["uid"] in http.get(f"{release.api}/pods").headers.values(), "the limit")
    context = ssl.create_default_context(cafile=release.plane.ca)

    with contextlib.ExitStack() as stack:

        def take_the_seat() -> bool:
            """The level admits one request at a time, and this one's body never comes."""
            plain = socket.create_connection(("127.0.0.1", release.plane.port))
            slow = stack.enter_context(context.wrap_socket(plain, server_hostname="127.0.0.1"))
            headers = f"Host: api\r\nAuthorization: Bearer {release.head_token}\r\nContent-Length: 2"
            slow.sendall(f"POST {release.api}/pods HTTP/1.1\r\n{headers}\r\nExpect: 100-continue\r\n\r\n".encode())
            return b"100 Continue" in slow.recv(1_000)

        until(take_the_seat, "the previous request to free the seat")
        error = failure_of(provider.machines)
    assert error.failure is Failure.RATE_LIMIT and error.retry_after_s >= 1


def test_refusals_have_remedies(release: Release) -> None:
    worker = release.provider(token=release.plane.token_of(release.namespace, "demo-ftray-worker"))
    misspelt = release.provider(pod_template={"spec": {"nodeSelectr": {"a": "b"}}})
    for error, words in (
        (failure_of(worker.machines), "in a Role"),
        (failure_of(release.provider(token="expired").machines), "renew"),
        (failure_of(misspelt.launch, release.launch()), "nodeSelectr"),
    ):
        assert error.failure is Failure.REJECTED and words in str(error)


def test_a_silent_server_ends_the_call(release: Release) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        provider = release.provider(url=f"https://127.0.0.1:{silent.getsockname()[1]}", request_timeout_s=0.2)
        error = failure_of(provider.machines)
    assert error.failure is Failure.UNAVAILABLE and "no answer" in str(error)


@pytest.mark.parametrize("text", [None, "", "{", "[1]", "clusters: []"])
def test_a_bad_kubeconfig_is_explained(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "config").write_text(text)
    options = {"image": "i", "token_secret": "s", "kubeconfig": str(tmp_path / "config")}
    spec = ClusterSpec(name="a", node_types=(), provider="kubernetes", provider_options=options)
    error = failure_of(create_provider, spec, ACCESS)
    assert error.failure is Failure.REJECTED and "cannot load Kubernetes credentials" in str(error)
