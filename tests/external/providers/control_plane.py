"""A real Kubernetes control plane on loopback: etcd, the API server with RBAC, the scheduler and the controllers."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

ROOT = Path(__file__).resolve().parents[3]
BIN = ROOT / ".providers/kubernetes/bin"
CHART = str(ROOT / "deploy/helm/ftray")
CONTROLLERS = (
    "disruption", "endpointslice", "garbagecollector", "persistentvolume-binder", "pvc-protection", "resourcequota",
    "root-ca-cert-publisher", "serviceaccount", "statefulset",
)  # fmt: skip

Json = dict[str, Any]


def until[T](check: Callable[[], T | None], what: str, timeout_s: float = 180.0) -> T:
    deadline = time.monotonic() + timeout_s
    while not (result := check()):
        assert time.monotonic() < deadline, f"still waiting for {what} after {timeout_s:g} s"
        time.sleep(0.2)
    return result


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class ControlPlane:
    """Its methods act as the administrator."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.port, etcd_port, peer_port = free_ports(3)
        self.url = f"https://127.0.0.1:{self.port}"
        self._etcd = f"http://127.0.0.1:{etcd_port}"
        self.ca = folder / "apiserver.crt"
        token = secrets.token_hex(16)
        key = folder / "accounts.key"
        peer = f"http://127.0.0.1:{peer_port}"
        (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        self._start(
            "etcd", f"--data-dir={folder}/etcd-data", f"--listen-client-urls={self._etcd}",
            f"--advertise-client-urls={self._etcd}", f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}",
        )  # fmt: skip
        self._start(
            "kube-apiserver", f"--etcd-servers={self._etcd}", "--bind-address=127.0.0.1", f"--secure-port={self.port}",
            "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", f"--cert-dir={folder}",
            "--authorization-mode=RBAC", f"--token-auth-file={folder}/tokens.csv",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/16",
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
            "--disable-admission-plugins=TaintNodesByCondition",  # No node controller removes the taint.
            "--watch-cache=false",  # Pages come from etcd, so a compaction expires them.
        )  # fmt: skip
        until(self._listens, "the API server's port")
        self.http = stack.enter_context(self.client(token))
        until(lambda: self._all_run() and self.http.get("/readyz").is_success, "the API server")
        self.admin_config = self.kubeconfig("admin", token)
        common = (f"--kubeconfig={self.admin_config}", "--leader-elect=false", "--secure-port=0")
        self._start("kube-scheduler", *common)
        self._start(
            "kube-controller-manager", *common, f"--controllers={','.join(CONTROLLERS)}", f"--root-ca-file={self.ca}",
            "--pvclaimbinder-sync-period=1s", f"--flex-volume-plugin-dir={folder}/plugins",
        )  # fmt: skip

    def _start(self, name: str, *arguments: str) -> None:
        with open(self.folder / f"{name}.log", "wb") as log:
            # The server ends with this process, however that ends.
            command = ["setpriv", "--pdeathsig=KILL", BIN / name, *arguments]
            process = subprocess.Popen(command, stdout=log, stderr=log, env=self._environ())
        self._processes[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def _environ(self) -> dict[str, str]:
        """Without the user's own Kubernetes and Helm settings."""
        return {"PATH": os.environ["PATH"], "HOME": str(self.folder)}

    def _all_run(self) -> bool:
        for name, process in self._processes.items():
            assert process.poll() is None, (self.folder / f"{name}.log").read_text()[-3_000:]
        return True

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return (
                self._all_run()
                and probe.connect_ex(("127.0.0.1", self.port)) == 0
                and (self.folder / "apiserver.key").exists()  # It is written after the certificate.
            )

    def client(self, token: str) -> httpx.Client:
        return httpx.Client(
            base_url=self.url, headers={"Authorization": f"Bearer {token}"}, timeout=60, trust_env=False,
            verify=ssl.create_default_context(cafile=self.ca),
        )  # fmt: skip

    def kubeconfig(self, name: str, token: str, namespace: str = "default", url: str | None = None) -> str:
        config = {
            "clusters": [
                {"name": "test", "cluster": {"server": url or self.url, "certificate-authority": str(self.ca)}}
            ],
            "users": [{"name": name, "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": name, "namespace": namespace}}],
            "current-context": "test",
        }
        path = self.folder / f"{name}-{namespace}.kubeconfig"
        path.touch(0o600)
        path.write_text(json.dumps(config))
        return str(path)

    def call(self, method: str, path: str, body: Json | None = None, **query: Any) -> Json:
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        response = self.http.request(method, path, json=body, params=query, headers=headers)
        assert response.is_success, f"{method} {path}: {response.text}"
        return response.json()

    def items(self, path: str, **query: Any) -> list[Json]:
        return self.call("GET", path, **query)["items"]

    def new_namespace(self) -> str:
        """It admits only pods that meet the restricted Pod Security Standard."""
        metadata = {"generateName": "test-", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        name = self.call("POST", "/api/v1/namespaces", {"metadata": metadata})["metadata"]["name"]
        account = f"/api/v1/namespaces/{name}/serviceaccounts/default"
        until(lambda: self._all_run() and self.http.get(account).is_success, "the default service account")
        return name

    def token_of(self, namespace: str, account: str) -> str:
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        return self.call("POST", path, {"spec": {}})["status"]["token"]

    def compact(self) -> None:
        """Drops etcd's history, as the API server does every five minutes."""
        etcdctl = [BIN / "etcdctl", f"--endpoints={self._etcd}"]
        revision = self.call("POST", "/api/v1/namespaces", {"metadata": {"generateName": "newer-"}})
        command = [*etcdctl, "compact", "--physical", revision["metadata"]["resourceVersion"]]
        subprocess.run(command, check=True, capture_output=True, env=self._environ())

    def helm(self, namespace: str, *arguments: str, values: Json | None = None, fails: bool = False) -> str:
        command = [BIN / "helm", f"--kubeconfig={self.admin_config}", f"--namespace={namespace}", *arguments]
        done = subprocess.run(
            command if values is None else [*command, "--values=-"], input=json.dumps(values), text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=self._environ(), check=False,
        )  # fmt: skip
        assert bool(done.returncode) == fails, done.stdout
        return done.stdout


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    if not (BIN / "kube-apiserver").exists():
        pytest.fail("Kubernetes is not installed: run `make install-providers`", pytrace=False)
    with contextlib.ExitStack() as stack:
        yield ControlPlane(folder, stack)
