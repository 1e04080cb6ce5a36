"""SeaweedFS as a real S3 server on loopback, and a proxy in front of it that injects faults."""

from __future__ import annotations

import collections
import json
import os
import re
import shutil
import socket
import struct
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from support.processes import wait_until

from ftray.cluster_utils import free_ports

WEED = os.environ.get("FTRAY_TEST_WEED") or shutil.which("weed")
BUCKET = "bucket"
_REQUEST = re.compile(rb"(GET|PUT|POST|HEAD|DELETE) (/\S*) HTTP/1\.1\r\n")


def _policy(*actions):
    """As in docs/reference/checkpoints.md, for the prefix `team`.

    SeaweedFS wants the prefix of a listing in the resource.
    """
    arn = f"arn:aws:s3:::{BUCKET}"
    names = ["s3:ListBucket", *(f"s3:{each}Object" for each in actions)]
    return [{"Effect": "Allow", "Action": names, "Resource": [f"{arn}/team/*"]}]


POLICIES = {
    "limited": _policy("Get", "Put", "Delete"),
    "keeper": _policy("Get", "Put"),
    "reader": _policy("Get"),
}
ACTIONS = {"admin": ["Admin", "Read", "Write", "List"], "user": ["Read", "Write", "List"]}
"""SeaweedFS itself creates a bucket when `admin` writes to it, which S3 does not."""


def environment(endpoint, identity, folder):
    """Clients use nothing but this endpoint and these credentials, and ask no metadata service."""
    set_identity(folder, identity)
    return {
        "AWS_ENDPOINT_URL": endpoint, "AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_SHARED_CREDENTIALS_FILE": str(folder / "credentials"), "AWS_CONFIG_FILE": os.devnull,
        "FSSPEC_CONFIG_DIR": str(folder), "no_proxy": "*",
    }  # fmt: skip


def set_identity(folder, identity):
    (folder / "new").write_text(f"[default]\naws_access_key_id={identity}\naws_secret_access_key={identity}-secret\n")
    (folder / "new").replace(folder / "credentials")


@contextmanager
def seaweedfs(folder):
    """Yields its port, and a client that may do anything."""
    import s3fs

    def identity(name, **rights):
        return {"name": name, "credentials": [{"accessKey": name, "secretKey": f"{name}-secret"}], **rights}

    identities = [identity(name, actions=actions) for name, actions in ACTIONS.items()]
    identities += [identity(name, policyNames=[name]) for name in POLICIES]
    policies = [
        {"name": name, "document": {"Version": "2012-10-17", "Statement": statements}}
        for name, statements in POLICIES.items()
    ]
    (folder / "s3.json").write_text(json.dumps({"identities": identities}))
    tokens = {"issuer": "test", "signingKey": "A" * 44, "tokenDuration": "1h", "maxSessionLength": "1h"}
    rules = {"sts": tokens, "policy": {"defaultEffect": "Deny", "storeType": "memory"}, "policies": policies}
    (folder / "iam.json").write_text(json.dumps(rules))
    names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    ports = free_ports(len(names))
    command = [
        WEED, "-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false",
        "-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=32", "-volume.minFreeSpace=0", "-s3",
        "-s3.config=s3.json", "-s3.iam.config=iam.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock",
        "-filer.localSocket=filer.sock",
        *(f"-{name}={port}" for name, port in zip(names, ports)),
    ]  # fmt: skip

    def listens():
        assert server.poll() is None, (folder / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", ports[0])) == 0

    with (folder / "log").open("w") as log:
        server = subprocess.Popen(command, cwd=folder, env={"HOME": str(folder)}, stdout=log, stderr=log)
    try:
        wait_until(listens, 50, "SeaweedFS")
        options = {"endpoint_url": f"http://127.0.0.1:{ports[0]}", "use_listings_cache": False}
        admin, limited = (s3fs.S3FileSystem(key=x, secret=f"{x}-secret", **options) for x in ("admin", "limited"))
        admin.mkdir(BUCKET)
        limited.pipe_file(f"{BUCKET}/team/first", bytes(100_000))  # The first write waits for a volume and policies.
        # It also orders six more, for which a new server takes 12 s. Until then large writes get no answer.
        wait_until((folder / f"{BUCKET}_7.dat").exists, 30, "SeaweedFS's volumes")
        yield ports[0], admin
    finally:
        server.kill()
        server.wait()
        for name, port in zip(names, ports):  # It has no option for these sockets.
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)


class Proxy:
    """`fault` is None, "reset", "hang", or the status and code of an error. `only` limits it to some verbs."""

    def __init__(self, port):
        self._fault = None
        self.only = None
        self.latency_s = 0.0
        self._changed = threading.Condition()
        self.requests = collections.Counter()
        """By verb and the name's extension."""
        self._port = port
        self._sockets = [socket.create_server(("127.0.0.1", 0), backlog=256)]
        self.port = self._sockets[0].getsockname()[1]
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self._accepting = self._start(self._accept)

    @property
    def fault(self):
        return self._fault

    @fault.setter
    def fault(self, fault):
        with self._changed:
            self._fault = fault
            self._changed.notify_all()

    def close(self):
        self.fault = None
        with suppress(OSError):
            self._sockets[0].shutdown(socket.SHUT_RDWR)
        self._accepting.join()  # It may have a connection that it has not listed yet.
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _start(self, work, *arguments):
        def run():
            with suppress(OSError):
                work(*arguments)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def _accept(self):
        while True:
            client, _ = self._sockets[0].accept()
            self._sockets.append(client)
            server = socket.create_connection(("127.0.0.1", self._port))
            self._sockets.append(server)
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._start(self._forward, client, server)
            self._start(self._answer, server, client)

    def _answer(self, server, client):
        while data := server.recv(1 << 16):
            client.sendall(data)
        client.shutdown(socket.SHUT_WR)

    def _forward(self, client, server):
        fault = None
        while data := client.recv(1 << 16):
            if request := _REQUEST.match(data):
                verb = request[1].decode()
                path = request[2].decode()
                self.requests[verb, os.path.splitext(path.partition("?")[0])[1]] += 1
                fault = self.fault if self.only is None or verb in self.only else None
                time.sleep(self.latency_s)
                if fault == "hang":  # until the server is restarted
                    with self._changed:
                        self._changed.wait_for(lambda: self._fault != "hang")
                if fault in ("reset", "hang"):
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    client.close()
                    break
                if isinstance(fault, tuple):
                    body = f"<Error><Code>{fault[1]}</Code><Message>{fault[1]}</Message></Error>" * (verb != "HEAD")
                    head = f"HTTP/1.1 {fault[0]} Error\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
                    client.sendall((head + body).encode())
            if fault is None:
                server.sendall(data)
        server.shutdown(socket.SHUT_WR)
