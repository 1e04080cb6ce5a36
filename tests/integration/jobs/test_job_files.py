"""Each job has its own copy of its files, and what it writes there can be fetched from all nodes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.submitted_jobs import cli, client_of, eventually, finished

from ftray.cluster_utils import Cluster
from ftray.job_submission import JobRequestError, JobSubmissionClient
from ftray.wire.tokens import Tokens

pytestmark = pytest.mark.heavy

LIMIT_BYTES = 8 << 20
ON_EACH_NODE = """
import ftray, pathlib
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On
ftray.init()
pathlib.Path("by_driver").write_bytes(bytes(range(251)) * 20_000)
write = ftray.remote(lambda: pathlib.Path("by_task").write_text(str(pathlib.Path("by_driver").exists())))
ftray.get([write.options(num_cpus=0, scheduling_strategy=On(x["NodeID"], False)).remote() for x in ftray.nodes()])
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, nodes=1, include_dashboard=True, config={"job_files_bytes_max": LIMIT_BYTES}) as made:
        yield made


@pytest.fixture
def upload(tmp_path: Path) -> Path:
    folder = tmp_path / "upload"
    folder.mkdir()
    (folder / "log").write_text("start\n")
    (folder / "main.py").write_text(ON_EACH_NODE)
    return folder


def run(client: JobSubmissionClient, folder: Path, command: str) -> tuple[str, str]:
    job = client.submit_job(entrypoint=command, runtime_env={"working_dir": folder})
    details, logs = finished(client, job)
    assert details.status == "SUCCEEDED", logs
    return job, logs


def test_jobs_do_not_see_each_other_s_writes(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    client = client_of(cluster)
    jobs = {month: run(client, upload, f"echo {month} >> log")[0] for month in ("may", "june")}
    for month, job in jobs.items():
        assert client.fetch_job_files(job, tmp_path / month)["problems"] == []
        assert {each.name: each.read_text() for each in (tmp_path / month).iterdir()} == {"log": f"start\n{month}\n"}


def test_one_command_fetches_from_all_nodes(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    job, _ = run(client_of(cluster), upload, "python main.py")
    done = cli(cluster, "fetch", job, "-o", str(tmp_path / "out"))
    assert done.returncode == 0, done.stderr
    by_driver, beside_driver, elsewhere = sorted((tmp_path / "out").iterdir())
    assert by_driver.read_bytes() == bytes(range(251)) * 20_000
    assert (beside_driver.name, beside_driver.read_text()) == ("by_task", "True")
    assert elsewhere.name.startswith("by_task.node-") and elsewhere.read_text() == "False"


def test_paths_cannot_leave_the_folder(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    client = client_of(cluster)
    job, _ = run(client, upload, f"ln -s {upload} folder; ln -s {upload}/log link; mkfifo pipe; mkdir a; touch a/b")
    (file,) = client.transport.json("GET", "/api/job_files", params={"job": job})["files"]
    assert file["path"] == "a/b"
    for path in ("folder/log", "link", "pipe", "a", f"../{file['copy']}.baseline", f"{upload}/log", "", "a\0"):
        with pytest.raises(JobRequestError, match="cannot be read"):
            client.transport.request("GET", "/api/job_files/read", params={**file, "job": job, "path": path})
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "a").symlink_to(upload)
    missing, outside = client.fetch_job_files(job, tmp_path / "out", ["a", "link"])["problems"]
    assert "'link'" in missing and "outside" in outside and not (upload / "b").exists()


def test_a_viewer_gets_no_files(cluster: Cluster) -> None:
    token = Tokens(bytes.fromhex(cluster.token)).of_viewers().in_use.hex()
    viewer = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {token}"})
    for route in ("/api/job_files", "/api/job_files/read"):
        with pytest.raises(JobRequestError, match="viewer"):
            viewer.transport.request("GET", route)


def test_a_node_keeps_only_written_folders_within_its_limit(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    client = client_of(cluster)
    (upload / "main.py").unlink()  # No other test has these files.
    unchanged = run(client, upload, "pwd -P")[1].strip()
    eventually(lambda: not os.path.exists(unchanged))
    command = f"truncate -s {LIMIT_BYTES * 2 // 3} data; pwd -P"
    older = run(client, upload, command)
    assert older[1].strip() == unchanged  # Checkpoints that depend on `__file__` stay valid.
    (upload / "log").unlink()
    newer = run(client, upload, command)
    eventually(lambda: not os.path.exists(older[1].strip()))
    assert "job_files_bytes_max" in client.fetch_job_files(older[0], tmp_path)["problems"][0]
    assert os.path.exists(newer[1].strip())
    client.delete_job(newer[0])
    eventually(lambda: not os.path.exists(newer[1].strip()))


@pytest.mark.slow
@pytest.mark.long
def test_files_expire(upload: Path, tmp_path: Path) -> None:
    with Cluster(heads=1, nodes=0, include_dashboard=True, config={"job_files_keep_ms": 1}) as cluster:
        job, folder = run(client_of(cluster), upload, "touch out; pwd -P")
        eventually(lambda: not os.path.exists(folder.strip()))
        done = cli(cluster, "fetch", job, "-o", str(tmp_path))
        assert done.returncode == 1 and "job_files_keep_ms" in done.stderr
