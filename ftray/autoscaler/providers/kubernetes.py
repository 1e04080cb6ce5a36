"""The Kubernetes provider: one pod for each node.

Role: shell. `kubernetes_pods.py` builds and reads the pods. The official client supplies credentials and connections.
Requests and replies stay JSON, so a pod template may use fields that the client's models do not know.

It needs only `create`, `list` and `delete` on pods, and `get` on the owner ConfigMap.
"""

from __future__ import annotations

import json
import os
import time
from typing import Any

import msgspec

from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, Machine, ProviderError
from ftray.autoscaler.providers import kubernetes_pods as pods
from ftray.autoscaler.providers.kubernetes_pods import Json, NodeOptions, Options, implied_labels

__all__ = ["NodeOptions", "Options", "create", "implied_labels"]

NAMESPACE_FILE = "/var/run/secrets/kubernetes.io/serviceaccount/namespace"
LIST_TIMEOUTS = 6
"""The time limit for all pages of a list, in request timeouts."""
RETRY_AFTER_MAX_S = 300.0


class ApiError(ProviderError):
    """The API server answered with an error status."""

    def __init__(self, action: str, status: int, body: bytes, retry_after: str | None = None) -> None:
        try:
            said = str(json.loads(body)["message"])
        except ValueError, LookupError, TypeError:
            said = body.decode(errors="replace")
        failure, remedy = _classify(status, said)
        seconds = min(float(retry_after), RETRY_AFTER_MAX_S) if retry_after and retry_after.isdecimal() else 0.0
        said = " ".join(said.split())[:1_000].rstrip(".")
        super().__init__(f"cannot {action}: {said} (HTTP {status}); {remedy}", failure, seconds)
        self.status = status


def _classify(status: int, message: str) -> tuple[Failure, str]:
    if status == 429:
        return Failure.RATE_LIMIT, "the API server limits the request rate"
    if status == 403 and "exceeded quota" in message:
        return Failure.QUOTA, "raise the namespace's ResourceQuota, or lower max_nodes"
    if status == 401:
        return Failure.REJECTED, "renew the Kubernetes credentials"
    if status == 403 and " cannot " in message and "User " in message:
        return Failure.REJECTED, "grant the heads' account this permission in a Role"
    if status in (400, 403, 404, 413, 422):
        return Failure.REJECTED, "check the provider's settings and the node type"
    return Failure.UNAVAILABLE, "check the API server if this persists"


class KubernetesProvider:
    def __init__(self, options: Options, access: ClusterAccess, client: Any, namespace: str) -> None:
        self._options = options
        self._access = access
        self._client = client
        self._namespace = namespace

    def launch(self, launch: Launch) -> None:
        owner_uid = None
        if owner := self._options.owner_config_map:
            found = self._request(f"read the ConfigMap {owner}", "GET", f"configmaps/{owner}")
            owner_uid = found["metadata"]["uid"]
        try:
            pod = pods.manifest(self._options, self._access, launch, owner_uid)
        except msgspec.ValidationError as error:
            raise ProviderError(f"node type {launch.node_type.name!r} is invalid: {error}", Failure.REJECTED) from None
        name = pod["metadata"]["name"]
        try:
            self._request(f"create the pod {name}", "POST", "pods", {"fieldValidation": "Strict"}, pod)
        except ApiError as error:
            # Quotas are checked before names, so a repeated launch can exceed the quota that its own pod fills.
            if (error.status == 409 or error.failure is Failure.QUOTA) and self._find(name):
                return
            raise

    def machines(self) -> list[Machine]:
        return [machine for machine, _ in self._list({})]

    def terminate(self, machine: Machine) -> None:
        for _, uid in self._find(machine.name):
            try:
                # The precondition spares another pod that has taken the name since.
                body = {"preconditions": {"uid": uid}}
                self._request(f"delete the pod {machine.name}", "DELETE", f"pods/{machine.name}", body=body)
            except ApiError as error:
                if error.status not in (404, 409):
                    raise

    def _find(self, name: str) -> list[tuple[Machine, str]]:
        return self._list({"fieldSelector": f"metadata.name={name}"})

    def _list(self, query: Json) -> list[tuple[Machine, str]]:
        """This cluster's machines, each with its pod's uid."""
        selector = ",".join(f"{key}={value}" for key, value in pods.cluster_labels(self._access).items())
        query = query | {"labelSelector": selector}
        try:
            return self._pages(query | {"limit": self._options.page_size})
        except ApiError as error:
            if error.status != 410:
                raise
        return self._pages(query)  # The continue token has expired. A list without pages needs none.

    def _pages(self, query: Json) -> list[tuple[Machine, str]]:
        limit_s = LIST_TIMEOUTS * self._options.request_timeout_s
        deadline = time.monotonic() + limit_s
        found = []
        while time.monotonic() < deadline:
            page = self._request("list pods", "GET", "pods", query)
            for pod in page["items"] or ():
                if machine := pods.machine_of(self._access, pod):
                    found.append((machine, pod["metadata"]["uid"]))
            if not (token := page["metadata"].get("continue")):
                return found
            query = query | {"continue": token}
        raise ProviderError(f"listing pods took more than {limit_s:g} s; raise page_size or request_timeout_s")

    def _request(self, action: str, method: str, path: str, query: Json | None = None, body: Json | None = None) -> Any:
        action = f"{action} in namespace {self._namespace}"
        server = self._client.configuration.host
        try:
            request = self._client.param_serialize(
                method,
                f"/api/v1/namespaces/{self._namespace}/{path}",
                query_params=list((query or {}).items()),
                header_params={"Accept": "application/json", "Content-Type": "application/json"},
                body=body,
                auth_settings=["BearerToken"],
            )
            response = self._client.call_api(*request, _request_timeout=self._options.request_timeout_s)
            data = response.read()
        except Exception as error:  # The client, urllib3 and the credential plugins have no common error class.
            cause = " ".join(str(error).split())
            raise ProviderError(f"cannot {action}: no answer from the API server {server} ({cause})") from None
        if not 200 <= response.status < 300:
            raise ApiError(action, response.status, data, response.getheader("Retry-After"))
        try:
            answer = json.loads(data)
        except ValueError:
            answer = None
        if not isinstance(answer, dict) or "metadata" not in answer:
            raise ProviderError(f"cannot {action}: {server} did not answer like a Kubernetes API server")
        return answer


def create(options: Options, access: ClusterAccess) -> KubernetesProvider:
    """Raises ProviderError."""
    if access.tls_dir and not options.tls_secret:
        raise ProviderError(
            "the heads have a TLS folder, but the pods have none: set tls_secret to a Secret with ca.crt, tls.crt "
            "and tls.key",
            Failure.REJECTED,
        )
    try:
        from kubernetes import client, config
    except ImportError as error:
        raise ProviderError(
            f"the Kubernetes client is missing on this head ({error}): pip install 'ftray[kubernetes]'",
            Failure.REJECTED,
        ) from None
    if not hasattr(client.ApiClient, "param_serialize"):
        raise ProviderError(
            "the Kubernetes client on this head is too old: pip install --upgrade 'ftray[kubernetes]'", Failure.REJECTED
        )
    configuration = client.Configuration()
    try:
        namespace = _load_credentials(config, options, configuration)
        configuration.retries = False  # The autoscaler retries, and the client would sleep for Retry-After.
        api = client.ApiClient(configuration)
    except Exception as error:  # A malformed kubeconfig raises nearly anything.
        raise ProviderError(
            f"cannot load Kubernetes credentials ({' '.join(str(error).split())}): run the heads in pods with a "
            "service account, or set kubeconfig and context",
            Failure.REJECTED,
        ) from None
    return KubernetesProvider(options, access, api, options.namespace or namespace)


def _load_credentials(config: Any, options: Options, configuration: Any) -> str:
    """Loads the pod's service account, or a kubeconfig file. Returns its namespace."""
    path = options.kubeconfig or os.environ.get("KUBECONFIG")
    if not path and not options.context and "KUBERNETES_SERVICE_HOST" in os.environ:
        config.load_incluster_config(configuration)
        with open(NAMESPACE_FILE) as file:
            return file.read().strip()
    config.load_kube_config(path, options.context, configuration, persist_config=False)
    contexts, current = config.list_kube_config_contexts(path)
    chosen = next((each for each in contexts if each["name"] == options.context), current)
    return str(chosen["context"].get("namespace") or "default")
