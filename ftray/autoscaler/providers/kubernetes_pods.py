"""The Kubernetes provider's settings, the pod for a launch, and what a pod's status means.

Nothing here does I/O. Pods are the API's JSON objects.

Rejected: a Deployment or Job for each node type. The autoscaler must choose which node ends, and it replaces dead
nodes itself.
"""

from __future__ import annotations

import functools
import json
import math
import re
from typing import Annotated, Any, Literal

import msgspec

from ftray.autoscaler.provider import ClusterAccess, Launch, Machine, MachineState
from ftray.autoscaler.providers.kubernetes_markets import at, labels_of, notice_s
from ftray.autoscaler.spec import FilePath, NodeType
from ftray.base.user_input.sizes import parse_size
from ftray.base.wire.domains import MACHINE_LABEL, SPOT, market_of
from ftray.raylet.memory.logic.victims import HEAP_SHARE, MIB, STORE_SHARE

CLUSTER_LABEL = "ftray.io/cluster"
CLUSTER_ID_LABEL = "ftray.io/cluster-id"
LAUNCH_LABEL = "ftray.io/launch-id"
NODE_TYPE_LABEL = "ftray.io/node-type"
CONTAINER = "ftray"
PORT = 6380
TLS_DIR = "/etc/ftray/tls"
NAME_LENGTH_MAX = 63
"""The longest label value or host name that Kubernetes accepts."""
CANNOT_START = ("ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "CreateContainerConfigError")
"""Kubernetes keeps such a pod pending for ever."""
NODE_BYTES = 256 * MIB
"""The memory that a pod reserves for the node's own processes."""
EXIT_S = 10
"""The part of the grace period that is left after the drain."""
SPILL_SHARE = 0.8
"""The share of a pod's disk that spilled objects may use. The rest is for logs, runtime environments and the tasks'
files."""
DISK_FREE_PERCENT = 16
"""The share of the disk that a node keeps free. By default the kubelet evicts pods below 10 % of free disk, or 15 % if
the images are on the same one."""
NOTICE_SPARE_S = 3
"""The part of a spot machine's notice that is left after the drain."""
NO_CONSOLIDATION = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "false", "karpenter.sh/do-not-disrupt": "true"}
"""The annotations that keep the Cluster Autoscaler and Karpenter from evicting a pod to save its machine.
Our own autoscaler knows which pods are idle, and deletes them."""
OOM_ADVICE = ": its work outgrew the pod's memory; raise the node type's memory, or have tasks request theirs"

Json = dict[str, Any]
Text = Annotated[str, msgspec.Meta(min_length=1)]
Name = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?\Z", max_length=253)]


class PodOptions(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """Settings for all node types, which each type can override."""

    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] | None = None
    service_account: Name | None = None
    node_selector: dict[str, str] = {}
    tolerations: list[Json] = []
    ephemeral_storage: str | int | None = None
    """The disk that a pod requests, and may use for `/tmp`."""
    pod_template: Json | list[Json] = {}
    """A pod's `metadata` and `spec`, merged over the generated ones. Several are merged in order."""

    def __post_init__(self) -> None:
        if self.ephemeral_storage is not None and _bytes_of(self.ephemeral_storage) < MIB:
            raise ValueError(f'write ephemeral_storage as a size such as "20GiB", not {self.ephemeral_storage!r}')
        for template in self.templates:
            _check_template(template)

    @property
    def templates(self) -> list[Json]:
        return self.pod_template if isinstance(self.pod_template, list) else [self.pod_template]


class Options(PodOptions, kw_only=True, frozen=True):
    """The table `[provider]` of a cluster file."""

    image: Text
    token_secret: Name
    """The Secret with the cluster's token."""
    token_key: Text = "token"
    tls_secret: Name | None = None
    namespace: Name | None = None
    """The namespace of the pods. The default is the namespace of the credentials."""
    kubeconfig: FilePath | None = None
    context: Text | None = None
    owner_config_map: Name | None = None
    """Kubernetes deletes the pods when this ConfigMap is deleted."""
    termination_grace_s: Annotated[int, msgspec.Meta(ge=1, le=86_400)] = 60
    request_timeout_s: Annotated[float, msgspec.Meta(gt=0, le=600)] = 10.0
    page_size: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 250


class NodeOptions(PodOptions, kw_only=True, frozen=True):
    """The table `[node_types.NAME.provider]`."""

    image: Text | None = None
    gpu_resource: Text = "nvidia.com/gpu"


def _check_template(template: Json) -> None:
    """Checks the parts that `manifest` reads. The API server checks the rest."""
    for key, value in template.items():
        if key not in ("metadata", "spec") or not isinstance(value, dict):
            raise ValueError(f"pod_template may have only the tables `metadata` and `spec`, and `{key}` is neither")
    containers = template.get("spec", {}).get("containers", [])
    if not _all_named(containers):
        raise ValueError(
            f"pod_template.spec.containers must be a list of tables with names; the node's is {CONTAINER!r}"
        )


def _bytes_of(size: object) -> int:
    """0 for anything that is no size."""
    try:
        return parse_size(str(size))
    except ValueError:
        return 0


def _all_named(items: object) -> bool:
    return isinstance(items, list) and all(
        isinstance(each, dict) and isinstance(each.get("name"), str) for each in items
    )


def merge(base: Any, over: Any, field: str = "") -> Any:
    """Merges tables by key, and lists of named tables by name. Any other value of `over` replaces that of `base`."""
    if isinstance(base, dict) and isinstance(over, dict):
        return base | {key: merge(base.get(key), value, key) for key, value in over.items()}
    if not _all_named(base) or not _all_named(over):
        return over
    key = "mountPath" if field == "volumeMounts" else "name"
    items = {str(each.get(key)): each for each in base}
    for each in over:
        name = str(each.get(key))
        # A variable or volume has exactly one source, so it is replaced whole.
        items[name] = each if field in ("env", "volumes") else merge(items.get(name), each)
    return list(items.values())


def _dns_label(text: str, length_max: int = NAME_LENGTH_MAX) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:length_max].strip("-") or "ftray"


def pod_name(access: ClusterAccess, launch_id: str) -> str:
    """The name of a launch's pod. It is the same for each attempt, so the API server refuses a second pod for a
    launch."""
    return f"{_dns_label(access.name, max(1, NAME_LENGTH_MAX - len(launch_id) - 1))}-{launch_id}"


def cluster_labels(access: ClusterAccess) -> dict[str, str]:
    """The name is among them because clusters that began with the same token also share an id."""
    return {CLUSTER_LABEL: _dns_label(access.name), CLUSTER_ID_LABEL: access.cluster_id[:NAME_LENGTH_MAX]}


def _resources(node_type: NodeType, gpu_resource: str) -> Json:
    amounts = {}
    if cpus := node_type.resources.get("CPU"):
        amounts["cpu"] = f"{math.ceil(round(cpus * 1_000, 6))}m"
    if memory := node_type.resources.get("memory"):
        # The pod is charged for the store, which by default takes its share of this limit.
        store = node_type.object_store_bytes or 0
        amounts["memory"] = str(math.ceil((memory + store + NODE_BYTES) / (HEAP_SHARE + (STORE_SHARE if store else 0))))
    if gpus := node_type.resources.get("GPU"):
        amounts[gpu_resource] = str(math.ceil(gpus))
    return {"requests": amounts, "limits": amounts}


def manifest(options: Options, access: ClusterAccess, launch: Launch, owner_uid: str | None = None) -> Json:
    """The pod for a launch. Raises msgspec.ValidationError for invalid options of the node type."""
    own = msgspec.convert(launch.node_type.options, NodeOptions)
    container: Json = {
        "name": CONTAINER,
        "image": own.image or options.image,
        "command": ["ftray"],
        # Kubernetes expands $(NAME), and reads $$ as $.
        "args": [*(each.replace("$", "$$") for each in launch.arguments), "--host", "$(POD_IP)", "--port", str(PORT)],
        "ports": [{"name": "ftray", "containerPort": PORT}],
        "env": [
            {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            {
                "name": "FTRAY_TOKEN",
                "valueFrom": {"secretKeyRef": {"name": options.token_secret, "key": options.token_key}},
            },
        ],
        "resources": _resources(launch.node_type, own.gpu_resource),
        "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}, {"name": "shm", "mountPath": "/dev/shm"}],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec: Json = {
        "containers": [container],
        # A container's own /dev/shm has 64 MiB, which is too little for PyTorch's data loaders and for NCCL.
        "volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "shm", "emptyDir": {"medium": "Memory"}}],
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,  # A Service named ftray would set variables that start with FTRAY_.
        "terminationGracePeriodSeconds": options.termination_grace_s,
        **_placement(options, own),
    }
    if disk_bytes := _bytes_of(own.ephemeral_storage or options.ephemeral_storage):
        spec["volumes"][0]["emptyDir"]["sizeLimit"] = str(disk_bytes)
        container["resources"]["requests"] = {
            **container["resources"]["requests"],
            "ephemeral-storage": str(disk_bytes),
        }
    if policy := own.image_pull_policy or options.image_pull_policy:
        container["imagePullPolicy"] = policy
    if account := own.service_account or options.service_account:
        spec["serviceAccountName"] = account
    if options.tls_secret:
        container["env"].append({"name": "FTRAY_TLS_DIR", "value": TLS_DIR})
        container["volumeMounts"].append({"name": "tls", "mountPath": TLS_DIR, "readOnly": True})
        spec["volumes"].append({"name": "tls", "secret": {"secretName": options.tls_secret}})

    labels = {LAUNCH_LABEL: launch.launch_id, NODE_TYPE_LABEL: _dns_label(launch.node_type.name)}
    metadata: Json = {"name": pod_name(access, launch.launch_id), "labels": cluster_labels(access) | labels}
    if owner_uid is not None:
        owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": options.owner_config_map, "uid": owner_uid}
        metadata["ownerReferences"] = [owner | {"controller": True}]  # kubectl drain refuses pods without one.
    # The autoscaler depends on these, so no template changes them.
    fixed = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"restartPolicy": "Never"}}
    pod: Json = functools.reduce(merge, (*options.templates, *own.templates, fixed), {"spec": spec})
    is_spot = market_of(labels_of(pod["spec"]) | launch.node_type.labels) == SPOT
    _tell_node(pod["spec"], is_spot)
    pod["metadata"] = merge({"annotations": dict(NO_CONSOLIDATION)}, pod["metadata"])
    return pod


def implied_labels(options: Options, node_type: NodeType) -> dict[str, str]:
    """The market type and zone that a pod's placement implies."""
    own = msgspec.convert(node_type.options, NodeOptions)
    base = {"spec": _placement(options, own)}
    return labels_of(functools.reduce(merge, (*options.templates, *own.templates), base)["spec"])


def _placement(options: Options, own: NodeOptions) -> Json:
    return {
        "nodeSelector": options.node_selector | own.node_selector,
        "tolerations": options.tolerations + own.tolerations,
    }


def _tell_node(spec: Json, is_spot: bool) -> None:
    """Gives the node its machine, and the limits of the merged pod. A template's own variables win."""
    container = next(each for each in spec["containers"] if each["name"] == CONTAINER)
    machine = {MACHINE_LABEL: "$(NODE_NAME)"}
    container["args"] = [
        f"--labels={json.dumps(machine | json.loads(each.partition('=')[2]))}" if each.startswith("--labels=") else each
        for each in container["args"]
    ]
    settings: dict[str, float] = {}
    if isinstance(grace_s := spec["terminationGracePeriodSeconds"], int):
        drain_s = max(grace_s - EXIT_S, grace_s / 2)
        if is_spot:  # The cloud does not wait for the grace period.
            drain_s = min(drain_s, notice_s(spec) - NOTICE_SPARE_S)
        settings["FTRAY_STOP_DRAIN_MS"] = drain_s * 1_000
    volumes = spec["volumes"] if isinstance(spec["volumes"], list) else []
    scratch = next((at(each, "emptyDir") for each in volumes if at(each, "name") == "tmp"), None)
    if scratch is not None:
        settings["FTRAY_SPILL_FREE_PERCENT"] = DISK_FREE_PERCENT
        sizes = at(scratch, "sizeLimit"), at(container, "resources", "limits", "ephemeral-storage")
        if limits := list(filter(None, map(_bytes_of, sizes))):
            settings["FTRAY_SPILL_BYTES_MAX"] = min(limits) * SPILL_SHARE
    variables = [{"name": name, "value": str(int(value))} for name, value in settings.items()]
    container["env"] = merge(variables, container["env"], "env")


def machine_of(access: ClusterAccess, pod: Json) -> Machine | None:
    """The machine that a pod stands for. It is None for a pod that this cluster did not create, such as a copy of one
    of its pods."""
    name = pod["metadata"]["name"]
    labels = pod["metadata"].get("labels", {})
    launch_id = labels.get(LAUNCH_LABEL)
    if not launch_id or name != pod_name(access, launch_id) or not cluster_labels(access).items() <= labels.items():
        return None
    state, reason = _state(pod)
    queued = state is not MachineState.PENDING or not _is_bound(pod)
    return Machine(launch_id=launch_id, name=name, state=state, reason=reason, queued=queued)


def _is_bound(pod: Json) -> bool:
    """Kubernetes never moves a pod that has a machine, even if it cannot start there."""
    conditions = pod.get("status", {}).get("conditions", ())
    scheduled = any(each["type"] == "PodScheduled" and each["status"] == "True" for each in conditions)
    return scheduled or bool(pod.get("spec", {}).get("nodeName"))


def _state(pod: Json) -> tuple[MachineState, str]:
    status = pod.get("status", {})
    states = {each["name"]: each.get("state", {}) for each in status.get("containerStatuses", ())}
    node = states.get(CONTAINER, {})
    if status.get("phase") == "Failed" and status.get("reason"):  # Evicted, for example.
        return MachineState.ENDED, _reason(status)
    if ended := node.get("terminated"):  # A sidecar may keep the pod running.
        advice = OOM_ADVICE if ended.get("reason") == "OOMKilled" else ""
        return MachineState.ENDED, f"the node exited with code {ended.get('exitCode')} ({_reason(ended)}){advice}"
    if status.get("phase") in ("Succeeded", "Failed"):
        return MachineState.ENDED, f"the pod is in phase {status['phase']}"
    if "deletionTimestamp" in pod["metadata"]:
        return MachineState.ENDED, "the pod is being deleted"
    if "running" in node:
        return MachineState.RUNNING, ""
    initial = [each.get("state", {}) for each in status.get("initContainerStatuses", ())]
    waiting = [each["waiting"] for each in (*initial, node) if "waiting" in each]
    for each in waiting:
        if each.get("reason") in CANNOT_START:
            return MachineState.ENDED, f"the pod cannot start ({_reason(each)}); check its image and Secrets"
    for condition in status.get("conditions", ()):
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            return MachineState.PENDING, _reason(condition)
    return MachineState.PENDING, _reason(waiting[0]) if waiting else "waiting for Kubernetes to start the pod"


def _reason(status: Json) -> str:
    message = " ".join(status.get("message", "").split())[-500:]  # The end of a container's output has its error.
    return ": ".join(filter(None, (status.get("reason"), message)))
