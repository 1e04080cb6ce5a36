"""A small kubelet that runs pods as local processes, and stands in for cluster DNS and a volume provisioner.

Each pod is a machine of `machines.py`, with an address of its own. Its one container runs under bubblewrap with the
pod's command, environment, volumes, user and probes. The only image is IMAGE: this interpreter and this tree. Resource
limits and seccomp profiles are not applied, and init containers run with the mounts of the main one.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import itertools
import os
import re
import select
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from external.providers.control_plane import BIN, ROOT, ControlPlane, Json, until
from support.machines import Machine, Switch
from support.network_devices import in_network

IMAGE = "ftray:0.4.0"
REBUILT_IMAGE = "ftray:rebuilt"
"""Another name of the same image."""
IMAGE_USER = 10001
IMAGE_ENVIRON = {
    "PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "HOME": "/tmp", "PYTHONUNBUFFERED": "1",
    "PYTHONPATH": f"{ROOT}:{ROOT}/tests",
}  # fmt: skip
IMAGE_PATHS = ("/usr", "/bin", "/lib", "/lib64", "/sys", "/etc/ld.so.cache", sys.base_prefix, sys.prefix, str(ROOT))
NODES = ("node-0", "node-1", "node-2")
PERIOD_S = 0.25


def expand(text: str, environ: dict[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: environ.get(match[1], match[0]) if match[1] else "$", text)


class ApiRelay:
    """Makes the API server reachable on a pod's loopback address, in place of the `kubernetes` Service."""

    def __init__(self, machine: Machine, port: int) -> None:
        self._port = port
        self._listener = in_network(machine.pid, lambda: socket.create_server(("127.0.0.1", 443)))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with self._listener, contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=(self._listener.accept()[0],), daemon=True).start()

    def _relay(self, inner: socket.socket) -> None:
        with inner, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as outer:
            while data := (source := select.select([inner, outer], [], [])[0][0]).recv(65_536):
                (outer if source is inner else inner).sendall(data)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)


class Probe:
    """An HTTP probe. A container without one passes."""

    def __init__(self, container: Json, kind: str, machine: Machine) -> None:
        self._spec = container.get(kind)
        self._machine = machine
        self._ports = {each.get("name"): each["containerPort"] for each in container.get("ports", ())}
        self._due_s = 0.0
        self._failures = 0
        self.passed = self._spec is None
        self.failed = False

    def run_if_due(self) -> None:
        if self._spec is None or time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + self._spec["periodSeconds"]
        self._failures = 0 if in_network(self._machine.pid, self._get) else self._failures + 1
        self.failed = self._failures >= self._spec["failureThreshold"]
        self.passed = not self._failures or (self.passed and not self.failed)

    def _get(self) -> bool:
        get = self._spec["httpGet"]
        address = self._machine.address, self._ports.get(get["port"], get["port"])
        connection = http.client.HTTPConnection(*address, timeout=self._spec["timeoutSeconds"])
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.connect()
            if get["scheme"] == "HTTPS":  # Probes do not verify certificates.
                connection.sock = ssl._create_unverified_context().wrap_socket(connection.sock)
            connection.request("GET", get["path"])
            return 200 <= connection.getresponse().status < 400
        return False


class Pod:
    """Runs one pod, until it is deleted."""

    def __init__(self, plane: ControlPlane, pod: Json, new_machine: Callable[[], Machine]) -> None:
        self._plane = plane
        self._pod = pod
        self._new_machine = new_machine
        self.name, self._namespace, self.uid = (pod["metadata"][key] for key in ("name", "namespace", "uid"))
        self._api = f"/api/v1/namespaces/{self._namespace}"
        (self._container,) = pod["spec"]["containers"]
        self._folder = plane.folder / "pods" / f"{self.name}-{self.uid[:8]}"
        self._folder.mkdir(parents=True)
        self.log = self._folder / "log"
        self.log.touch()
        self.exit_codes: list[int] = []
        self.kill_at_s: float | None = None
        """Set when the pod is deleted."""
        self._process: subprocess.Popen[bytes] | None = None
        self._status: Json = {}
        self.thread = threading.Thread(target=self._run, daemon=True)

    def signal(self, number: int) -> None:
        """To the container's first process, with which all its others end."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for pid in self._first_process():
                os.kill(pid, number)

    def _first_process(self) -> list[int]:
        assert self._process is not None
        pid = self._process.pid
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Like `kubectl exec`."""
        (pid,) = self._first_process()
        enter = ["nsenter", f"--target={pid}", "--mount", "--pid", "--net", "--uts", "--root", "--wd"]
        return subprocess.Popen(
            [*enter, *self._as_user(), *command], env=self._environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, *command: str) -> str:
        with self.start(*command) as process:
            output = process.communicate()[0].decode()
        assert process.returncode == 0, output
        return output

    def is_live(self) -> bool:
        probe = Probe(self._container, "livenessProbe", self.machine)
        probe.run_if_due()
        return probe.passed

    @contextlib.contextmanager
    def unplugged(self) -> Iterator[None]:
        self.machine.run("ip", "link", "set", "eth0", "down")
        try:
            yield
        finally:
            self.machine.run("ip", "link", "set", "eth0", "up")

    def _run(self) -> None:
        self.machine = self._new_machine()
        with contextlib.closing(ApiRelay(self.machine, self._plane.port)):
            if self._container["image"] in (IMAGE, REBUILT_IMAGE):
                self._environ, command = self._read_environ(), self._sandbox()
                for container in self._pod["spec"].get("initContainers", ()):
                    with open(self.log, "ab") as log:
                        words = [*command, *container["command"]]
                        subprocess.run(words, env=self._environ, stdout=log, stderr=log, check=True)
                self._run_container(command)
                while self._pod["spec"]["restartPolicy"] == "Always" and self.kill_at_s is None:
                    self._run_container(command)
            else:
                message = f'Back-off pulling image "{self._container["image"]}"'
                self._report("Pending", {"waiting": {"reason": "ImagePullBackOff", "message": message}})
            while self.kill_at_s is None:
                time.sleep(PERIOD_S)
        self.machine.power_off()
        self.machine._disk.stop()
        body = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self._plane.http.request("DELETE", f"{self._api}/pods/{self.name}", json=body)

    def _run_container(self, sandbox: list[str]) -> None:
        command = [expand(each, self._environ) for each in self._container["command"] + self._container.get("args", [])]
        with open(self.log, "ab") as log:
            process = self._process = subprocess.Popen(
                [*sandbox, *command], env=self._environ, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        startup, liveness, readiness = (
            Probe(self._container, f"{kind}Probe", self.machine) for kind in ("startup", "liveness", "readiness")
        )
        until(lambda: process.poll() is not None or self._has_started(), "the container")
        terminating = False
        while process.poll() is None:
            if self.kill_at_s is None:
                for probe in (liveness, readiness) if startup.passed else (startup,):
                    probe.run_if_due()
                self._report("Running", {"running": {}}, startup.passed and readiness.passed)
            elif not terminating and time.monotonic() < self.kill_at_s:
                terminating = True
                self.signal(signal.SIGTERM)
            if startup.failed or liveness.failed or (self.kill_at_s is not None and time.monotonic() >= self.kill_at_s):
                self.signal(signal.SIGKILL)
            time.sleep(PERIOD_S)
        code = process.returncode
        self.exit_codes.append(code)
        ended = {"exitCode": code, "reason": "Completed"}
        if code:
            ended |= {"reason": "Error", "message": self.log.read_text()[-2_000:]}
        restarts = self._pod["spec"]["restartPolicy"] == "Always" and self.kill_at_s is None
        self._report("Running" if restarts else "Failed" if code else "Succeeded", {"terminated": ended})

    def _has_started(self) -> bool:
        """Whether bubblewrap has finished the container's mounts."""
        with contextlib.suppress(OSError):
            return any(Path(f"/proc/{pid}/comm").read_text() != "bwrap\n" for pid in self._first_process())
        return False

    def _report(self, phase: str, state: Json, ready: bool = False) -> None:
        address = self.machine.address
        container = {"name": self._container["name"], "image": self._container["image"], "state": state, "ready": ready}
        status = {
            "phase": phase, "podIP": address, "podIPs": [{"ip": address}], "containerStatuses": [container],
            "conditions": [{"type": "Ready", "status": str(ready)}],
        }  # fmt: skip
        if status != self._status:
            self._status = status
            response = self._plane.http.patch(
                f"{self._api}/pods/{self.name}/status", json={"metadata": {"uid": self.uid}, "status": status},
                headers={"Content-Type": "application/merge-patch+json"},
            )  # fmt: skip
            assert response.is_success or response.status_code in (404, 409) or "uid" in response.text, response.text

    def _data(self, kind: str, name: str) -> dict[str, bytes]:
        data = self._plane.call("GET", f"{self._api}/{kind}/{name}")["data"]
        return {key: base64.b64decode(text) if kind == "secrets" else text.encode() for key, text in data.items()}

    def _read_environ(self) -> dict[str, str]:
        environ = IMAGE_ENVIRON | {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "443"}
        fields = {"metadata.name": self.name, "status.podIP": self.machine.address, "spec.nodeName": self.name}
        for variable in self._container.get("env", ()):
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = fields[path]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = self._data("secrets", name)[key].decode()
                case _:
                    value = expand(variable["value"], environ)
            environ[variable["name"]] = value
        return environ

    def _volume(self, volume: Json) -> Path:
        folder = self._folder / volume["name"]
        files = {}
        mode = 0o644
        match volume:
            case {"persistentVolumeClaim": {"claimName": name}}:
                claim = self._plane.call("GET", f"{self._api}/persistentvolumeclaims/{name}")
                folder = self._plane.folder / "volumes" / claim["spec"]["volumeName"]
            case {"configMap": {"name": name, "defaultMode": mode}}:
                files = self._data("configmaps", name)
            case {"secret": {"secretName": name, "defaultMode": mode}}:
                files = self._data("secrets", name)
            case {"projected": _}:  # The service account's.
                token = self._plane.token_of(self._namespace, self._pod["spec"]["serviceAccountName"])
                files = {"token": token.encode(), "namespace": self._namespace.encode()}
                files["ca.crt"] = self._plane.ca.read_bytes()
            case _:
                assert "emptyDir" in volume, volume
        folder.mkdir(parents=True, exist_ok=True)
        group = self._pod["spec"]["securityContext"].get("fsGroup", 0)
        os.chown(folder, 0, group)
        folder.chmod(0o2775 if "persistentVolumeClaim" in volume else 0o2777)
        for name, data in files.items():
            (folder / name).write_bytes(data)
            (folder / name).chmod(mode)
        return folder

    def _as_user(self) -> list[str]:
        context = self._pod["spec"]["securityContext"]
        user = context.get("runAsUser", IMAGE_USER)
        group = context.get("runAsGroup", IMAGE_USER)
        groups = f"--groups={context.get('fsGroup', group)}"
        return ["setpriv", f"--reuid={user}", f"--regid={group}", groups, "--no-new-privs", "--pdeathsig=keep"]

    def _sandbox(self) -> list[str]:
        command = ["nsenter", f"--target={self.machine.pid}", "--net", str(BIN / "bwrap"), "--die-with-parent"]
        command += ["--unshare-pid", "--as-pid-1", "--unshare-uts", "--hostname", self.name]
        command += ["--proc", "/proc", "--dev", "/dev", "--perms", "1777", "--tmpfs", "/dev/shm"]
        binds = []
        etc = {
            "resolv.conf": "nameserver 127.0.0.1\n",
            "hosts": f"127.0.0.1 localhost\n{self.machine.address} {self.name}\n",
            "passwd": f"ftray:x:{IMAGE_USER}:{IMAGE_USER}::/tmp:/bin/sh\n",
        }
        for name, text in etc.items():
            (self._folder / name).write_text(text)
            binds.append(("--ro-bind", str(self._folder / name), f"/etc/{name}"))
        volumes = {each["name"]: self._volume(each) for each in self._pod["spec"].get("volumes", ())}
        for mount in self._container.get("volumeMounts", ()):
            binds.append(
                ("--ro-bind" if mount.get("readOnly") else "--bind", str(volumes[mount["name"]]), mount["mountPath"])
            )
        binds += [("--ro-bind", path, path) for path in IMAGE_PATHS if os.path.exists(path)]
        for bind in binds:
            for parent in reversed(Path(bind[2]).parents[:-1]):
                command += ["--dir", str(parent)]  # Otherwise only root could enter it.
            command += bind
        return [*command, "--remount-ro", "/", "--chdir", "/tmp", *self._as_user()]


class Kubelet:
    """Serves all of NODES."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._switch = Switch()
        self._numbers = itertools.count(2)
        self._names = {}
        self._stop = threading.Event()
        self._starts = True
        self.pods: dict[str, Pod] = {}
        """By uid, oldest first, including deleted ones."""
        room = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        for name in NODES:
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            plane.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": {"capacity": room}})
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def pod(self, name: str) -> Pod:
        """The newest one of this name."""
        return [each for each in list(self.pods.values()) if each.name == name][-1]

    @contextlib.contextmanager
    def starting_nothing(self) -> Iterator[None]:
        self._starts = False
        try:
            yield
        finally:
            self._starts = True

    def _new_machine(self) -> Machine:
        machine = Machine(self._switch, next(self._numbers))
        machine.names = self._names
        return machine

    def _run(self) -> None:
        while not self._stop.wait(PERIOD_S):
            self._sync_pods()
            self._provision()
            self._sync_names()

    def _sync_pods(self) -> None:
        listed = {each["metadata"]["uid"]: each for each in self._plane.items("/api/v1/pods")}
        for uid, pod in listed.items():
            if self._starts and uid not in self.pods and pod["spec"].get("nodeName"):
                self.pods[uid] = Pod(self._plane, pod, self._new_machine)
                self.pods[uid].thread.start()
        for uid, running in self.pods.items():
            grace_s = listed[uid]["metadata"].get("deletionGracePeriodSeconds") if uid in listed else 0
            if grace_s is not None and running.kill_at_s is None:
                running.kill_at_s = time.monotonic() + grace_s

    def _provision(self) -> None:
        for claim in self._plane.items("/api/v1/persistentvolumeclaims"):
            if claim["status"]["phase"] == "Pending":
                owner = {key: claim["metadata"][key] for key in ("name", "namespace", "uid")}
                spec = {
                    "capacity": claim["spec"]["resources"]["requests"], "accessModes": claim["spec"]["accessModes"],
                    "claimRef": owner, "hostPath": {"path": str(self._plane.folder / "volumes" / owner["uid"])},
                }  # fmt: skip
                body = {"metadata": {"name": owner["uid"]}, "spec": spec}
                response = self._plane.http.post("/api/v1/persistentvolumes", json=body)
                assert response.status_code in (201, 409), response.text

    def _sync_names(self) -> None:
        """A Service's name leads straight to its ready pods."""
        names: dict[str, str] = {}
        for each in self._plane.items("/apis/discovery.k8s.io/v1/endpointslices"):
            service = f"{each['metadata']['labels']['kubernetes.io/service-name']}.{each['metadata']['namespace']}.svc"
            for endpoint in each["endpoints"] or ():
                if endpoint["conditions"]["ready"]:
                    names[service] = f"{names.get(service, '')} {endpoint['addresses'][0]}"
                    if "hostname" in endpoint:
                        names[f"{endpoint['hostname']}.{service}"] = endpoint["addresses"][0]
        self._names.update(dict.fromkeys(self._names, "") | names)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        for pod in self.pods.values():
            pod.kill_at_s = 0.0
        for pod in self.pods.values():
            pod.thread.join()
        self._switch.stop()


@contextlib.contextmanager
def kubelet(plane: ControlPlane) -> Iterator[Kubelet]:
    with contextlib.closing(Kubelet(plane)) as running:
        yield running
