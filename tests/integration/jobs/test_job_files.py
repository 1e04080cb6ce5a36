"""Each job has its own copy of its files, and what it writes there can be fetched from all nodes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import pytest
from support.submitted_jobs import cli, client_of, connect, eventually, finished

from ftray.base.wire.tokens import Tokens
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.gcs.state.namespaces import JOB_FILES, JOB_SUBMISSIONS
from ftray.job_submission import JobRequestError, JobSubmissionClient
from ftray.operations.admin.job_records import ATTEMPT, key_of
from ftray.operations.admin.jobs import JobTable
from ftray.operations.jobs.fetching import IncompleteFetchError
from ftray.raylet.session.folders import remove_tree
from ftray.raylet.session.scratch import job_files_root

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


def problems_of(client: JobSubmissionClient, job: str, destination: Path, paths: Sequence[str] = ()) -> list[str]:
    with pytest.raises(IncompleteFetchError) as failure:
        client.fetch_job_files(job, destination, paths)
    problems: list[str] = failure.value.fetched["problems"]
    return problems


def contents(folder: Path) -> dict[str, bytes]:
    return {str(each.relative_to(folder)): each.read_bytes() for each in folder.rglob("*") if each.is_file()}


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
    for path in ("folder/log", "link", "pipe", "a", "../label.1", f"{upload}/log", "", "a\0"):
        with pytest.raises(JobRequestError, match="cannot be read"):
            client.transport.request("GET", "/api/job_files/read", params={**file, "job": job, "path": path})
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "a").symlink_to(upload)
    missing, outside = problems_of(client, job, tmp_path / "out", ["a", "link"])
    assert "'link'" in missing and "outside" in outside and not (upload / "b").exists()


def test_a_limited_listing_has_files_that_are_too_large_to_fetch_at_once(cluster: Cluster, upload: Path) -> None:
    client = client_of(cluster)
    job, _ = run(client, upload, f"truncate -s {LIMIT_BYTES} a b")
    listing = client.transport.json("GET", "/api/job_files", params={"job": job, "limit": 1})
    assert ([file["path"] for file in listing["files"]], listing["total"]) == (["a"], 2)


def test_a_viewer_gets_no_files(cluster: Cluster) -> None:
    token = Tokens(bytes.fromhex(cluster.token)).of_viewers().in_use.hex()
    viewer = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {token}"})
    for route in ("/api/job_files", "/api/job_files/read"):
        with pytest.raises(JobRequestError, match="viewer"):
            viewer.transport.request("GET", route)


def test_a_node_keeps_only_written_files_whatever_their_size(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    client = client_of(cluster)
    (upload / "main.py").write_text(cluster.heads[0].node_id)  # No other test has these files, nor an earlier run.
    unchanged = run(client, upload, "pwd -P")[1].strip()
    eventually(lambda: not os.path.exists(unchanged))
    command = f"truncate -s {LIMIT_BYTES * 2 // 3} large; pwd -P"
    older, folder = run(client, upload, command)
    assert folder.strip() == unchanged  # Checkpoints that depend on `__file__` stay valid.
    newer = run(client, upload, command)[0]
    root = Path(job_files_root(cluster.session_root))

    def kept() -> list[list[str]]:
        return [os.listdir(each.parent) for each in root.glob(f"job_*/{Path(unchanged).name}/large")]

    eventually(lambda: kept() == [["large"], ["large"]])
    assert [file["path"] for file in client.fetch_job_files(older, tmp_path)["files"]] == ["large"]
    with connect(cluster) as connection:
        keys = len(connection.kv_scan(JOB_FILES))
        client.delete_job(newer)
        assert len(connection.kv_scan(JOB_FILES)) == keys - 1
    eventually(lambda: kept() == [["large"]])


def test_a_listing_has_any_number_of_files(cluster: Cluster, upload: Path) -> None:
    client = client_of(cluster)
    job, _ = run(client, upload, "seq 12000 | xargs touch")
    assert len(client.transport.json("GET", "/api/job_files", params={"job": job})["files"]) == 12_000
    client.delete_job(job)


def test_a_file_over_the_limit_is_fetched_by_its_name(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    client = client_of(cluster)
    job, _ = run(client, upload, f"truncate -s {LIMIT_BYTES + 1} model")
    with pytest.raises(JobRequestError, match=r"ftray job fetch ID PATH.*'model'"):
        client.fetch_job_files(job, tmp_path)
    client.fetch_job_files(job, tmp_path, ["model"])
    assert (tmp_path / "model").stat().st_size == LIMIT_BYTES + 1


def test_a_job_of_a_release_that_kept_no_files_is_not_taken_for_empty(
    cluster: Cluster, upload: Path, tmp_path: Path
) -> None:
    client = client_of(cluster)
    job, _ = run(client, upload, "true")
    assert client.fetch_job_files(job, tmp_path)["files"] == []
    with connect(cluster) as connection:
        prefix = key_of(JobTable(connection).get(job).submission, ATTEMPT)
        ((key, value),) = connection.kv_scan(JOB_SUBMISSIONS, prefix).items()
        attempt = msgspec.msgpack.decode(value)
        del attempt["keeps_files"]
        connection.kv_put(JOB_SUBMISSIONS, key, msgspec.msgpack.encode(attempt))
    (problem,) = problems_of(client, job, tmp_path)
    assert "0.3.0" in problem


def test_a_name_that_cannot_be_fetched_is_reported(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    client = client_of(cluster)
    job, _ = run(client, upload, r"""touch "$(printf 'caf\351')" """)
    (problem,) = problems_of(client, job, tmp_path)
    assert "caf" in problem and "UTF-8" in problem


@pytest.mark.slow
@pytest.mark.long
def test_files_expire(upload: Path, tmp_path: Path) -> None:
    with Cluster(heads=1, nodes=0, include_dashboard=True, config={"job_files_keep_ms": 1}) as cluster:
        job, _ = run(client_of(cluster), upload, "touch out")
        pattern = f"job_*_{cluster.heads[0].node_id[:12]}"
        eventually(lambda: not list(Path(job_files_root(cluster.session_root)).glob(pattern)))
        done = cli(cluster, "fetch", job, "-o", str(tmp_path))
        assert done.returncode == 1 and "job_files_keep_ms" in done.stderr


# --- nodes that leave -------------------------------------------------------------------------------------------------

WRITES_ON_OTHER = """
import ftray, pathlib, sys, time

@ftray.remote(resources={"other": 1})
def work():
    exec(code, {"pathlib": pathlib})

code = sys.argv[1]
pathlib.Path("by_driver").write_text("driver")
ftray.get(work.remote())
print("written", flush=True)
time.sleep(float(sys.argv[2]))
"""
WRITE = "pathlib.Path('d').mkdir(); pathlib.Path('d/large').write_bytes(b'x' * 5_000_000); open('empty', 'w')"
WRITTEN = {"by_driver": b"driver", "d/large": b"x" * 5_000_000, "empty": b""}


@pytest.fixture
def other(cluster: Cluster) -> Iterator[NodeProcess]:
    node = cluster.add_node(num_cpus=1, resources={"other": 1})
    yield node
    if node in cluster.nodes:
        cluster.remove_node(node, signal.SIGINT)


def start_job(cluster: Cluster, upload: Path, task: str, stays_s: float = 0) -> str:
    """Runs a job on the head, and returns once its task has run on the node `other`."""
    (upload / "main.py").write_text(WRITES_ON_OTHER)
    client = client_of(cluster)
    job = client.submit_job(
        entrypoint=f'python main.py "{task}" {stays_s}',
        runtime_env={"working_dir": upload},
        entrypoint_resources={"node:__internal_head__": 0.001},
    )
    assert any("written" in text for text in client.follow_job_logs(job)), client.get_job_logs(job)
    if not stays_s:
        finished(client, job)
    return job


def destroy_disk(cluster: Cluster, node: NodeProcess) -> None:
    """All nodes of a test cluster have one disk, from which the others would adopt a dead node's folders."""
    root = Path(job_files_root(cluster.session_root))
    for path in (*root.glob(f"job_*_{node.node_id[:12]}"), *root.glob(f"node_{node.node_id}")):
        remove_tree(str(path))


def wait_until_dead(cluster: Cluster, node: NodeProcess) -> None:
    with connect(cluster) as connection:
        eventually(lambda: not JobTable(connection).live([bytes.fromhex(node.node_id)]))


@pytest.mark.parametrize("stays_s", [0, 600], ids=["finished", "running"])
def test_a_drain_hands_the_files_over(
    cluster: Cluster, other: NodeProcess, upload: Path, tmp_path: Path, stays_s: float
) -> None:
    job = start_job(cluster, upload, WRITE, stays_s)
    if stays_s:
        cluster.remove_node(other, signal.SIGTERM)
    else:
        assert "nothing was lost" in cli(cluster, other.node_id, "--yes", group="drain").stdout
        other.wait()
    assert not list(Path(job_files_root(cluster.session_root)).glob(f"job_*_{other.node_id[:12]}"))
    client_of(cluster).fetch_job_files(job, tmp_path / "out")
    assert contents(tmp_path / "out") == WRITTEN
    client_of(cluster).stop_job(job)


@pytest.mark.slow
@pytest.mark.waits
def test_a_drain_says_where_files_remain(cluster: Cluster, other: NodeProcess, upload: Path) -> None:
    too_large = shutil.disk_usage(cluster.session_root).total  # The file is sparse.
    start_job(cluster, upload, f"open('huge', 'w').truncate({too_large})")
    done = cli(cluster, other.node_id, "--yes", "--deadline=0", group="drain")
    assert done.returncode == 1 and "nothing was lost" not in done.stdout and "more than half" in done.stderr
    other.wait()
    (huge,) = Path(re.findall(r"which remain in (\S+)", done.stderr)[-1]).glob("*/huge")
    huge.unlink()


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_another_node_of_the_machine_serves_the_files(
    cluster: Cluster, other: NodeProcess, upload: Path, tmp_path: Path, signum: int
) -> None:
    job = start_job(cluster, upload, WRITE, 600)
    cluster.remove_node(other, signum)
    wait_until_dead(cluster, other)
    client_of(cluster).fetch_job_files(job, tmp_path / "out")
    assert contents(tmp_path / "out") == WRITTEN
    client_of(cluster).stop_job(job)


@pytest.mark.slow
def test_a_restored_cluster_serves_the_files(upload: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    backup = str(tmp_path / "backup")
    with tempfile.TemporaryDirectory() as root:
        monkeypatch.setenv("FTRAY_SESSION_ROOT", root)
        with Cluster(heads=1, nodes=0, include_dashboard=True) as former:
            job, _ = run(client_of(former), upload, "echo 1 > out")
            cli(former, "backup", backup, group="heads").check_returncode()
        with Cluster(heads=1, nodes=0, include_dashboard=True) as restored:
            cli(restored, "restore", backup, "--yes", group="heads").check_returncode()
            client_of(restored).fetch_job_files(job, tmp_path / "out")
    assert contents(tmp_path / "out") == {"out": b"1\n"}


def test_a_fetch_names_the_lost_node_and_gets_the_rest(
    cluster: Cluster, other: NodeProcess, upload: Path, tmp_path: Path
) -> None:
    job = start_job(cluster, upload, WRITE)
    cluster.remove_node(other, signal.SIGINT)
    destroy_disk(cluster, other)
    done = cli(cluster, "fetch", job, "-o", str(tmp_path / "out"))
    assert done.returncode == 1 and other.node_id[:12] in done.stderr and "SIGINT arrived" in done.stderr
    assert contents(tmp_path / "out") == {"by_driver": b"driver"}
    with pytest.raises(JobRequestError, match=f"424.*{other.node_id[:12]}"):
        client_of(cluster).transport.json("GET", "/api/job_files", params={"job": job})


@pytest.mark.parametrize(("stays_s", "signum"), [(0, signal.SIGKILL), (600, signal.SIGINT)])
def test_a_lost_node_without_written_files_is_not_missed(
    cluster: Cluster, other: NodeProcess, upload: Path, tmp_path: Path, stays_s: float, signum: int
) -> None:
    job = start_job(cluster, upload, "pass", stays_s)
    if not stays_s:
        with connect(cluster) as connection:
            eventually(lambda: not any(other.node_id.encode() in key for key in connection.kv_scan(JOB_FILES)))
    cluster.remove_node(other, signum)
    destroy_disk(cluster, other)
    wait_until_dead(cluster, other)
    client_of(cluster).fetch_job_files(job, tmp_path / "out")
    assert contents(tmp_path / "out") == {"by_driver": b"driver"}
    client_of(cluster).stop_job(job)


def test_the_files_of_all_drivers_of_a_job_are_fetched(cluster: Cluster, upload: Path, tmp_path: Path) -> None:
    (upload / "main.py").write_text(PROGRAM)
    client = client_of(cluster)
    job = client.submit_job(entrypoint=f"cd {upload} && python main.py first && python main.py second")
    assert finished(client, job)[0].status == "SUCCEEDED"
    client.fetch_job_files(job, tmp_path / "out")
    assert contents(tmp_path / "out")["model.txt"] == b"second"
    assert sorted(contents(tmp_path / "out").values()) == [b"first", b"second"]


# --- programs that are no submitted jobs ------------------------------------------------------------------------------

PROGRAM = """
import ftray, pathlib, sys
from ftray.cluster_utils import Cluster

text = sys.argv[1]
if text == "in a cluster":
    cluster = Cluster(heads=1, nodes=0)
    cluster.add_node(num_cpus=1, resources={"other": 1})
    cluster.connect(runtime_env={"working_dir": "."}, log_to_driver=False)
else:
    ftray.init(runtime_env={"working_dir": "."})
write = ftray.remote(lambda: text and pathlib.Path("model.txt").write_text(text))
ftray.get(write.options(resources={"other": 1} if text == "in a cluster" else {}).remote())
if text == "in a cluster":
    cluster.shutdown()
"""


@pytest.mark.parametrize("text", ["alone", "in a cluster", ""])
def test_a_program_says_where_its_tasks_have_written(upload: Path, text: str) -> None:
    (upload / "main.py").write_text(PROGRAM)
    with tempfile.TemporaryDirectory() as root:
        environ = os.environ | {"FTRAY_SESSION_ROOT": root}
        command = [sys.executable, "main.py", text]
        done = subprocess.run(command, cwd=upload, env=environ, capture_output=True, text=True, check=True)
        if text:
            (line,) = done.stderr.splitlines()
            assert contents(Path(re.findall(r"kept for 24 h in (\S+)", line)[0])) == {"model.txt": text.encode()}
        else:
            assert done.stderr == "" and os.listdir(job_files_root(root)) == []
