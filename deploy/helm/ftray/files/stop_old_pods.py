"""Deletes the release's pods that have a former image. Usage: `stop_old_pods.py CONFIGMAP SELECTOR IMAGE`.

A cluster runs one release of ftray, so a new head finds no majority among old ones, and a rolling update would wait for
it for ever. The StatefulSet replaces the deleted heads, and the autoscaler the nodes. It needs only Python's library.

Rejected: a Helm hook. One that runs after the upgrade deadlocks with `--wait`, and one that runs before it would have
to change the StatefulSet behind Helm's back.
"""

from __future__ import annotations

import json
import os
import ssl
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
IMAGE_ANNOTATION = "ftray.io/image"
GRACE_S = 10
"""No cluster is left that could take a pod's work."""
WAIT_S = 30
"""A pod on a lost machine never ends."""
POLL_S = 0.5


def call(method: str, path: str, body: object = None) -> Any:
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    server = f"{f'[{host}]' if ':' in host else host}:{os.environ['KUBERNETES_SERVICE_PORT']}"
    request = urllib.request.Request(
        f"https://{server}/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}",
        None if body is None else json.dumps(body).encode(),
        {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"},
        method=method,
    )
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"))
    with urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=10) as response:
        return json.load(response)


def image_of(resource: Any) -> str | None:
    return resource["metadata"].get("annotations", {}).get(IMAGE_ANNOTATION)


def delete(metadata: Any) -> None:
    print(f"stopping {metadata['name']}, which has a former image", flush=True)
    options = {"gracePeriodSeconds": GRACE_S, "preconditions": {"uid": metadata["uid"]}}
    try:
        call("DELETE", f"pods/{metadata['name']}", options)
    except urllib.error.HTTPError as error:
        if error.code not in (404, 409):  # It has ended, or has been replaced.
            raise


def stop_old_pods(config_map: str, selector: str, image: str) -> None:
    deadline = time.monotonic() + WAIT_S
    # A head whose own image is no longer the release's must delete nothing.
    while time.monotonic() < deadline and image_of(call("GET", f"configmaps/{config_map}")) == image:
        pods = call("GET", f"pods?labelSelector={urllib.parse.quote(selector)}")["items"]
        if not (old := [pod["metadata"] for pod in pods if image_of(pod) != image]):
            return
        # The heads go first, so that they neither restart the nodes' work nor replace them.
        for metadata in sorted(old, key=lambda each: each["labels"]["app.kubernetes.io/component"] != "head"):
            if "deletionTimestamp" not in metadata:
                delete(metadata)
        time.sleep(POLL_S)


if __name__ == "__main__":
    try:
        stop_old_pods(*sys.argv[1:])
    except OSError as error:  # A head that only restarts must not depend on the API server.
        print(f"cannot stop pods with a former image ({error}): after an upgrade, delete them yourself", flush=True)
