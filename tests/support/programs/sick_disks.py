"""Fills the disks of a cluster, and makes one read-only. Run it in a mount namespace of its own, with a folder."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest
from support.submitted_jobs import cli, client_of, eventually, finished

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import RuntimeEnvSetupError

FULL = "No space left on device"


def mount(*words: object) -> None:
    subprocess.run(["mount", *map(str, words)], check=True)


def fill(disk: Path) -> None:
    with contextlib.suppress(OSError):
        (disk / "filler").write_bytes(bytes(32 << 20))


def here() -> str:
    return ftray.get_runtime_context().get_node_id()


@ftray.remote(num_cpus=1)
class Actor:
    def here(self) -> str:
        return here()


def main(root: Path) -> None:
    project, *disks = (root / name for name in ("project", "first", "second"))
    for folder in (project, *disks):
        folder.mkdir()
    for disk in disks:
        mount("-t", "tmpfs", "-o", "size=16m,mode=700", "tmpfs", disk)

    def new_files(text: str) -> dict[str, str]:
        (project / "main.py").write_text(f"print({text!r})")
        return {"working_dir": str(project)}

    def run_job(text: str, **options: object) -> tuple[str, str, str]:
        job_id = client.submit_job(entrypoint="python main.py", runtime_env=new_files(text), **options)
        details = finished(client, job_id)[0]
        return details.status, details.driver_node_id, details.message

    def status() -> str:
        return " ".join(cli(cluster, group="status").stdout.split())

    with Cluster(heads=1, nodes=0, include_dashboard=True, fsync=False) as cluster:
        client = client_of(cluster)
        first = cluster.add_node(1, session_root=str(disks[0]))
        fill(disks[0])
        assert run_job("beside a full node")[:2] == ("SUCCEEDED", cluster.heads[0].node_id)
        second = cluster.add_node(1, session_root=str(disks[1]))
        eventually(lambda: f"node {first.node_id[:12]} is avoided: it cannot write to the disk of" in status())

        fill(disks[1])
        state, _, message = run_job("with all disks full", entrypoint_num_cpus=1)
        assert state == "FAILED" and FULL in message and "on node " in message, message
        cluster.connect(runtime_env=new_files("for a driver"))
        for ref in (ftray.remote(here).remote(), Actor.remote().here.remote()):
            with pytest.raises(RuntimeEnvSetupError, match=f"on node .*{FULL}"):
                ftray.get(ref, timeout=30)

        for disk in disks:
            (disk / "filler").unlink()
        mount("--bind", disks[1], disks[1])  # A file system with open files cannot be remounted.
        mount("-o", "remount,ro,bind", disks[1])
        eventually(lambda: (text := status()).count("is avoided") == 1 and "Read-only file system" in text)
        assert f"node {second.node_id[:12]} is avoided" in status()
        assert ftray.get([ftray.remote(here).remote(), Actor.remote().here.remote()], timeout=30) == [first.node_id] * 2
        ftray.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
