"""The Kubernetes provider's pods, states and errors. tests/external/providers/ runs it against a real API server."""

from __future__ import annotations

import json
import sys
from typing import Any

import msgspec
import pytest

from ftray.autoscaler.cluster_file import parse_cluster_file
from ftray.autoscaler.planner import Bin, Need
from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, MachineState, ProviderError
from ftray.autoscaler.providers.kubernetes import ApiError, Options, create
from ftray.autoscaler.providers.kubernetes_markets import labels_of
from ftray.autoscaler.providers.kubernetes_pods import LAUNCH_LABEL, machine_of, manifest
from ftray.autoscaler.spec import NodeType
from ftray.base.config import Config, own_settings
from ftray.base.wire.domains import MARKET_LABEL, SPOT, ZONE_LABEL
from ftray.base.wire.placement import IN, LabelRule, Where
from ftray.raylet.memory.logic.victims import GIB, STORE_SHARE

ACCESS = ClusterAccess(name="demo", cluster_id="ab" * 16, token="cd" * 32)
LAUNCH_ID = "0123456789abcdef"


def options(**given: Any) -> Options:
    return msgspec.convert({"image": "ftray:1", "token_secret": "secret", **given}, Options)


def pod(own: dict[str, Any] | None = None, access: ClusterAccess = ACCESS, **given: Any) -> dict[str, Any]:
    resources = {"CPU": 1.1, "GPU": 1, "memory": 1000, "disk": 2}
    node_type = NodeType(name="Big_one", resources=resources, object_store_bytes=24, options=own or {})
    launch = Launch(launch_id=LAUNCH_ID, node_type=node_type, arguments=("start", '--labels={"a": "$(FTRAY_TOKEN)"}'))
    return manifest(options(**given), access, launch)


def test_a_pod_has_the_types_resources_and_no_credentials() -> None:
    made = pod({"gpu_resource": "amd.com/gpu"})
    (container,) = made["spec"]["containers"]
    amounts = {"cpu": "1100m", "memory": "298262756", "amd.com/gpu": "1"}
    assert container["resources"] == {"requests": amounts, "limits": amounts}
    labels = '--labels={"ftray.io/machine": "$(NODE_NAME)", "a": "$$(FTRAY_TOKEN)"}'
    assert container["args"][:4] == ["start", labels, "--host", "$(POD_IP)"]
    assert ACCESS.token not in json.dumps(made) and made["spec"]["automountServiceAccountToken"] is False


def test_templates_merge_by_name_but_cannot_change_a_pods_identity() -> None:
    def template(value: str) -> dict[str, Any]:
        return {
            "metadata": {"name": "other", "labels": {LAUNCH_LABEL: "other", "team": value}},
            "spec": {
                "restartPolicy": "Always",
                "containers": [{"name": "ftray", "env": [{"name": "A", "value": value}]}],
            },
        }

    made = pod(
        {"pod_template": template("own")}, pod_template=[template("all"), {"spec": {"containers": [{"name": "b"}]}}]
    )
    node, sidecar = made["spec"]["containers"]
    assert [each["name"] for each in node["env"]][-4:] == ["POD_IP", "NODE_NAME", "FTRAY_TOKEN", "A"]
    assert sidecar == {"name": "b"}
    assert node["env"][-1]["value"] == made["metadata"]["labels"]["team"] == "own"
    assert made["spec"]["restartPolicy"] == "Never" and machine_of(ACCESS, made).launch_id == LAUNCH_ID


def test_a_template_replaces_a_variables_source_and_adds_mounts() -> None:
    mounts = [{"name": "data", "mountPath": "/a"}, {"name": "tmp", "mountPath": "/b"}]
    container = {"name": "ftray", "env": [{"name": "POD_IP", "value": "::"}], "volumeMounts": mounts}
    volume = {"name": "tmp", "hostPath": {"path": "/scratch"}}
    spec = pod(pod_template={"spec": {"containers": [container], "volumes": [volume]}})["spec"]
    assert spec["volumes"] == [volume, {"name": "shm", "emptyDir": {"medium": "Memory"}}]
    assert {"name": "POD_IP", "value": "::"} in spec["containers"][0]["env"]
    assert [each["mountPath"] for each in spec["containers"][0]["volumeMounts"]] == ["/tmp", "/dev/shm", "/a", "/b"]


@pytest.mark.parametrize("template", [{"containers": []}, {"spec": 1}, {"spec": {"containers": [{"image": "x"}]}}])
def test_a_malformed_template_is_refused(template: dict[str, Any]) -> None:
    with pytest.raises(msgspec.ValidationError, match="pod_template"):
        options(pod_template=template)


@pytest.mark.parametrize(("memory", "store"), [(GIB // 2, None), (32 * GIB, None), (4 * GIB, GIB), (GIB, 8 * GIB)])
def test_the_offered_memory_and_a_full_store_fit_below_the_monitors_threshold(memory: int, store: int | None) -> None:
    node_type = NodeType(name="t", resources={"memory": memory}, object_store_bytes=store)
    made = manifest(options(), ACCESS, Launch(launch_id=LAUNCH_ID, node_type=node_type, arguments=()))
    limit = int(made["spec"]["containers"][0]["resources"]["limits"]["memory"])
    assert memory + (store or limit * STORE_SHARE) < limit * Config().memory_threshold_percent / 100


def settings_of(made: dict[str, Any]) -> dict[str, object]:
    return own_settings({each["name"]: each.get("value", "") for each in made["spec"]["containers"][0]["env"]})


def test_a_node_drains_for_as_long_as_its_pods_grace_period_allows() -> None:
    variable = {"name": "ftray", "env": [{"name": "FTRAY_STOP_DRAIN_MS", "value": "7"}]}
    pods = (
        pod(), pod(termination_grace_s=4), pod({"pod_template": {"spec": {"terminationGracePeriodSeconds": 120}}}),
        pod(pod_template={"spec": {"containers": [variable]}}),
    )  # fmt: skip
    assert [settings_of(each)["stop_drain_ms"] for each in pods] == [50_000, 2_000, 110_000, 7]


def test_a_node_stops_spilling_before_the_kubelet_would_evict_it() -> None:
    assert settings_of(pod())["spill_free_percent"] > 15 and "spill_bytes_max" not in settings_of(pod())
    made = pod({"ephemeral_storage": "10GiB"}, ephemeral_storage="1GiB")
    assert made["spec"]["volumes"][0]["emptyDir"] == {"sizeLimit": str(10 * GIB)}
    assert made["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"] == str(10 * GIB)
    assert settings_of(made)["spill_bytes_max"] == 8 * GIB

    def with_volume(**source: Any) -> dict[str, object]:
        return settings_of(pod(pod_template={"spec": {"volumes": [{"name": "tmp", **source}]}}))

    assert with_volume(emptyDir={"sizeLimit": "5Gi"})["spill_bytes_max"] == 4 * GIB
    assert with_volume(hostPath={"path": "/scratch"}).keys() == {"stop_drain_ms"}
    with pytest.raises(msgspec.ValidationError, match="write ephemeral_storage as a size"):
        options(ephemeral_storage="plenty")


@pytest.mark.parametrize(
    ("settings", "labels"),
    [
        ("", {}),
        ('provider.node_selector."karpenter.sh/capacity-type" = "spot"', {MARKET_LABEL: SPOT}),
        ('provider.node_selector."eks.amazonaws.com/capacityType" = "ON_DEMAND"', {MARKET_LABEL: "on-demand"}),
        ('provider.tolerations = [{key = "cloud.google.com/gke-spot"}]', {MARKET_LABEL: SPOT}),
        ('provider.pod_template.spec.nodeSelector."topology.kubernetes.io/zone" = "b"', {ZONE_LABEL: "b"}),
        ('provider.pod_template.spec = {nodeSelector = 1, tolerations = "x"}', {}),
        (
            'provider.node_selector."cloud.google.com/gke-spot" = "true"\nlabels."ray.io/market-type" = "on-demand"',
            {MARKET_LABEL: "on-demand"},
        ),
    ],
)
def test_the_planner_sees_the_labels_that_a_pods_placement_implies(settings: str, labels: dict[str, str]) -> None:
    text = '[provider]\ntype = "kubernetes"\nimage = "i"\ntoken_secret = "s"\n'
    text += f"[node_types.t]\nresources.CPU = 1\nmax_nodes = 1\n{settings}"
    (node_type,) = parse_cluster_file(text.encode(), "/").spec.node_types
    assert node_type.labels == labels
    on_spot = Need.of({}, Where(hard=(LabelRule(MARKET_LABEL, IN, (SPOT,)),)))
    planned = Bin.of(node_type)
    assert planned.room(on_spot, planned.total, 1) == (labels.get(MARKET_LABEL) == SPOT)


def test_kubernetes_may_evict_a_pod_for_maintenance_but_not_to_save_its_machine() -> None:
    launch = Launch(launch_id=LAUNCH_ID, node_type=NodeType(name="t", resources={}), arguments=())
    metadata = manifest(options(owner_config_map="owner"), ACCESS, launch, "uid")["metadata"]
    assert metadata["ownerReferences"][0]["controller"]
    protected = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "false", "karpenter.sh/do-not-disrupt": "true"}
    assert metadata["annotations"] == protected
    own = {"karpenter.sh/do-not-disrupt": "false"}
    assert pod(pod_template={"metadata": {"annotations": own}})["metadata"]["annotations"] == protected | own


def term(key: str, operator: str, *values: str) -> dict[str, Any]:
    return {"matchExpressions": [{"key": key, "operator": operator, "values": list(values)}]}


KARPENTER = "karpenter.sh/capacity-type"
ZONE = "topology.kubernetes.io/zone"


@pytest.mark.parametrize(
    ("required", "preferred", "labels", "drain_s"),
    [
        ([term("cloud.google.com/gke-spot", "In", "true")], [], {MARKET_LABEL: SPOT}, 12),
        ([term("cloud.google.com/gke-preemptible", "Exists")], [], {MARKET_LABEL: SPOT}, 12),
        ([], [term("kubernetes.azure.com/scalesetpriority", "In", "spot")], {MARKET_LABEL: SPOT}, 27),
        ([term("eks.amazonaws.com/capacityType", "NotIn", "ON_DEMAND")], [], {MARKET_LABEL: SPOT}, 50),
        ([term(KARPENTER, "In", "on-demand", "spot")], [], {MARKET_LABEL: SPOT}, 27),
        ([term(KARPENTER, "In", "on-demand")], [term(KARPENTER, "In", "spot")], {MARKET_LABEL: "on-demand"}, 50),
        ([term(KARPENTER, "In", "on-demand"), term(ZONE, "In", "a")], [], {}, 50),
        ([term(KARPENTER, "NotIn", "spot")], [term(KARPENTER, "In", "on-demand")], {}, 50),
        ([term(ZONE, "In", "a")], [], {ZONE_LABEL: "a"}, 50),
        ([term(ZONE, "In", "a", "b")], [], {}, 50),
        ([1, {"matchExpressions": [2, {"key": [], "operator": "In", "values": 3}]}], [4], {}, 50),
    ],
)
def test_affinity_gives_labels_and_a_drain_within_the_notice(required, preferred, labels, drain_s) -> None:
    affinity = {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": required},
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": each} for each in preferred],
    }
    made = pod(pod_template={"spec": {"affinity": {"nodeAffinity": affinity}}})
    assert labels_of(made["spec"]) == labels
    assert settings_of(made)["stop_drain_ms"] == drain_s * 1_000


def test_a_pod_is_queued_only_until_it_has_a_machine() -> None:
    creating = container("Pending", waiting={"reason": "ContainerCreating"})
    bound = creating | {"conditions": [{"type": "PodScheduled", "status": "True"}]}
    waiting = {"phase": "Pending", "conditions": [UNSCHEDULABLE]}
    assert [machine_of(ACCESS, pod() | {"status": each}).queued for each in (waiting, bound)] == [True, False]


def test_only_this_clusters_pods_are_machines() -> None:
    copy = pod()
    copy["metadata"]["name"] += "-debug"
    others = [pod(access=msgspec.structs.replace(ACCESS, **{key: "ef"})) for key in ("name", "cluster_id")]
    assert [machine_of(ACCESS, each) for each in (copy, *others, {"metadata": {"name": "x"}})] == [None] * 4


def container(phase: str, **state: Any) -> dict[str, Any]:
    return {"phase": phase, "containerStatuses": [{"name": "ftray", "state": state}]}


UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "Insufficient cpu"}


@pytest.mark.parametrize(
    ("status", "state", "words"),
    [
        ({}, MachineState.PENDING, "waiting"),
        ({"phase": "Pending", "conditions": [UNSCHEDULABLE]}, MachineState.PENDING, "Insufficient cpu"),
        (container("Pending", waiting={"reason": "ErrImagePull"}), MachineState.PENDING, "ErrImagePull"),
        (container("Pending", waiting={"reason": "ImagePullBackOff"}), MachineState.ENDED, "check its image"),
        (container("Running", running={}), MachineState.RUNNING, ""),
        (container("Running", terminated={"exitCode": 137, "reason": "OOMKilled"}), MachineState.ENDED, "137 (OOM"),
        (container("Running", terminated={"exitCode": 137, "reason": "OOMKilled"}), MachineState.ENDED, "raise the"),
        ({"phase": "Failed", "reason": "Evicted", "message": "low\ndisk"}, MachineState.ENDED, "Evicted: low disk"),
    ],
)
def test_a_pods_status_gives_a_state_and_a_reason(status: dict[str, Any], state: MachineState, words: str) -> None:
    machine = machine_of(ACCESS, pod() | {"status": status})
    assert machine.state is state and words in machine.reason


@pytest.mark.parametrize(
    ("status", "body", "header", "failure", "delay_s"),
    [
        (429, b"Too many requests", "7", Failure.RATE_LIMIT, 7),
        (429, b"", "9" * 400, Failure.RATE_LIMIT, 300),
        (429, b"[]", "Wed, 21 Oct 2015 07:28:00 GMT", Failure.RATE_LIMIT, 0),
        (403, b'{"message": "pods is forbidden: exceeded quota: few"}', None, Failure.QUOTA, 0),
        (403, b'{"message": "failed quota: few: must specify memory"}', None, Failure.REJECTED, 0),
        (422, b"{}", None, Failure.REJECTED, 0),
        (502, b"<html>\xff", None, Failure.UNAVAILABLE, 0),
    ],
)
def test_statuses_map_to_failures(status: int, body: bytes, header: str | None, failure: Failure, delay_s: int) -> None:
    error = ApiError("list pods", status, body, header)
    assert (error.failure, error.retry_after_s) == (failure, delay_s)


def test_what_is_missing_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "kubernetes", None)
    with pytest.raises(ProviderError, match=r"ftray\[kubernetes\]"):
        create(options(), ACCESS)
    with pytest.raises(ProviderError, match="tls_secret"):
        create(options(), msgspec.structs.replace(ACCESS, tls_dir="/certificates"))
