"""The Slurm provider against a real Slurm, alone and under the autoscaler."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
from external.providers.slurm_servers import Slurm, missing, running_slurm, until
from support.programs.autoscaled_job import NODE_TYPE, run_autoscaled_job

import ftray
from ftray.autoscaler.provider import ClusterAccess, Failure, Launch, Machine, MachineState, Provider, ProviderError
from ftray.autoscaler.providers.slurm import Options, create
from ftray.autoscaler.spec import NodeType
from ftray.base.wire.domains import MARKET_LABEL, SPOT, end_of
from ftray.cluster_utils import Cluster
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing())

ACCESS = ClusterAccess(name="my cluster", cluster_id="ab" * 16, token=secrets.token_hex(32))
IDLE = {"setup_commands": ["sleep 600"]}


@pytest.fixture(scope="module")
def servers() -> Iterator[Slurm]:
    with running_slurm() as slurm:
        yield slurm


@pytest.fixture
def slurm(servers: Slurm, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Slurm]:
    monkeypatch.setenv("SLURM_CONF", str(servers.conf))
    monkeypatch.setenv("HOME", str(tmp_path))
    yield servers
    ftray.shutdown()
    servers.cancel_all()


def provider_of(access: ClusterAccess = ACCESS, **options: Any) -> Provider:
    return create(msgspec.convert({"poll_interval_s": 0, **options}, Options), access)


def launch_of(*arguments: str, resources: dict[str, float] | None = None, **options: Any) -> Launch:
    node_type = NodeType(name="worker", resources=resources or {"CPU": 1}, options=options)
    return Launch(launch_id=secrets.token_hex(8), node_type=node_type, arguments=("start", "--block", *arguments))


def machine_in(provider: Provider, launch: Launch, state: MachineState, reason: str = "") -> Machine:
    def found() -> list[Machine]:
        own = [each for each in provider.machines() if each.launch_id == launch.launch_id]
        return [each for each in own if each.state is state and reason in each.reason]

    return until(found, f"a machine that is {state.value} {reason}")[0]


def wrap(monkeypatch: pytest.MonkeyPatch, folder: Path, program: str, body: str) -> None:
    """Puts a script in front of a real command, which it finds in $real."""
    (folder / program).write_text(f"#!/bin/bash\nreal={shutil.which(program)}\n{body}\n")
    (folder / program).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")


def test_a_job_has_the_node_types_size_and_settings_and_no_token(
    slurm: Slurm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SBATCH_PARTITION", "closed")
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "1")
    monkeypatch.setenv("SQUEUE_PARTITION", "closed")
    provider = provider_of(account="lab", time_limit="0:30:00", sbatch_options=["--comment=it's $(mine)"], **IDLE)
    launch = launch_of(resources={"CPU": 1.5, "GPU": 2, "memory": 600 << 20}, constraint="fast")
    provider.launch(launch)
    machine = machine_in(provider, launch, MachineState.RUNNING)
    monkeypatch.delenv("SQUEUE_PARTITION")
    job = slurm.run("scontrol", "show", "job", "--details", machine.name)
    for fact in ("Account=lab", "TimeLimit=00:30:00", "NumCPUs=2", "Nodes=n5", "Mem=1000 GRES=gpu:2", "it's $(mine)"):
        assert fact in job
    assert ACCESS.token not in job + slurm.run("scontrol", "write", "batch_script", machine.name, "-")
    environ = until(lambda: slurm.processes(machine.name), "its processes")[0].environ()
    assert environ["FTRAY_TOKEN"] == ACCESS.token
    assert not {"SBATCH_PARTITION", "SLURM_MEM_PER_CPU"} & set(environ)
    provider.terminate(machine)
    provider.terminate(machine)
    assert provider.machines() == []
    until(lambda: not slurm.jobs() and not provider_of().machines(), "the job's end")


def test_another_instance_finds_the_machine_and_launches_no_second(slurm: Slurm) -> None:
    launch = launch_of(partition="closed")
    for _ in range(2):
        provider_of().launch(launch)
    assert len(slurm.jobs()) == 1
    machine_in(provider_of(), launch, MachineState.PENDING, "the partition is down (PartitionDown)")


def test_an_sbatch_that_timed_out_after_submitting_is_not_repeated(
    slurm: Slurm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrap(monkeypatch, tmp_path, "sbatch", '$real "$@"; sleep 600')
    provider = provider_of(command_timeout_s=5, poll_interval_s=600)
    launch = launch_of(**IDLE)
    with pytest.raises(ProviderError, match="sbatch did not answer within 5 s") as raised:
        provider.launch(launch)
    assert raised.value.failure is Failure.UNAVAILABLE
    provider.launch(launch)
    assert [each.name for each in provider.machines()] == slurm.jobs() != []


def test_a_duplicate_job_never_starts_and_is_cancelled(slurm: Slurm) -> None:
    late = provider_of(poll_interval_s=600)
    provider = provider_of()
    launch = launch_of(**IDLE)
    late.machines()
    provider.launch(launch)
    machine = machine_in(provider, launch, MachineState.RUNNING)
    late.launch(launch)
    until(lambda: slurm.run("squeue", "-h", "-t", "PENDING", "-o", "%r") == "Dependency", "the duplicate to wait")
    assert provider.machines() == [machine]
    assert slurm.jobs() == [machine.name]


def test_other_jobs_are_neither_listed_nor_cancelled(slurm: Slurm) -> None:
    namesake = provider_of(msgspec.structs.replace(ACCESS, cluster_id="cd" * 16))
    launch = launch_of(partition="closed")
    namesake.launch(launch)
    slurm.run("sbatch", "--partition=closed", "--wrap=true")
    jobs = slurm.jobs()
    provider = provider_of()
    assert provider.machines() == []
    for job in jobs:
        provider.terminate(Machine(launch_id=launch.launch_id, name=job, state=MachineState.PENDING))
    assert slurm.jobs() == jobs and len(jobs) == 2


def test_one_listing_serves_many_calls(slurm: Slurm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wrap(monkeypatch, tmp_path, "squeue", f'echo >> {tmp_path}/calls; exec $real "$@"')
    provider = provider_of(poll_interval_s=600)
    for count in range(1, 6):
        provider.launch(launch_of(partition="closed"))
        assert len(provider.machines()) == count
    assert (tmp_path / "calls").read_text() == "\n"


def test_a_failed_setup_command_is_the_reason(slurm: Slurm) -> None:
    provider = provider_of()
    launch = launch_of(setup_commands=["no-such-module load python", "sleep 600"])
    provider.launch(launch)
    machine = machine_in(provider, launch, MachineState.ENDED)
    assert "no-such-module" in machine.reason and f"ftray-{machine.name}.log" in machine.reason
    provider.terminate(machine)
    assert provider.machines() == []


@pytest.mark.parametrize(
    "launch",
    [
        launch_of(partition="missing"),
        launch_of(resources={"CPU": 64}),
        launch_of(time_limit="2-0"),
        launch_of(sbatch_options=["--no-such-option"]),
    ],
)
def test_impossible_requests_are_rejected(slurm: Slurm, launch: Launch) -> None:
    with pytest.raises(ProviderError) as raised:
        provider_of().launch(launch)
    assert raised.value.failure is Failure.REJECTED
    assert not slurm.jobs()


def test_a_controller_that_is_down_is_unavailable(slurm: Slurm) -> None:
    slurm.stop_daemon("slurmctld")
    try:
        with pytest.raises(ProviderError, match="scontrol ping") as raised:
            provider_of().machines()
    finally:
        slurm.start_controller()
    assert raised.value.failure is Failure.UNAVAILABLE
    slurm.wait_until_idle()


def test_a_node_drains_before_its_time_limit(slurm: Slurm, tmp_path: Path) -> None:
    label = 'it\'s "$(text)" `too`'
    with Cluster(heads=1, nodes=0) as cluster:
        cluster.connect()
        provider = provider_of(msgspec.structs.replace(ACCESS, token=cluster.token))
        launch = launch_of(f"--address={cluster.address}", "--num-cpus=1", f"--labels={json.dumps({'a': label})}")
        provider.launch(launch)
        node = until(lambda: [each for each in ftray.nodes() if each["Labels"].get("a") == label], "the node")[0]
        assert node["Resources"]["memory"] == pytest.approx(300 << 20, abs=1)  # 60% of the partition's default
        assert MARKET_LABEL not in node["Labels"]
        job = machine_in(provider, launch, MachineState.RUNNING).name
        log = tmp_path / f".ftray/slurm/ftray-{job}.log"

        @ftray.remote(max_retries=0)
        def outlast_a_plain_stop() -> bytes:
            while "drain" not in log.read_text().lower():
                time.sleep(0.1)
            time.sleep(6)
            return bytes(1 << 20)

        result = outlast_a_plain_stop.remote()
        until(lambda: not ftray.available_resources().get("CPU"), "the task to start")
        slurm.run("scontrol", "update", f"JobId={job}", "EndTime=now+120")
        until(lambda: not slurm.jobs(), "the job's end")
        assert "JobState=COMPLETED" in slurm.run("scontrol", "show", "job", job), log.read_text()
        assert len(ftray.get(result)) == 1 << 20


def test_a_preempted_node_drains_within_the_grace_time(slurm: Slurm) -> None:
    with Cluster(heads=1, nodes=0) as cluster:
        cluster.connect()
        provider = provider_of(msgspec.structs.replace(ACCESS, token=cluster.token))
        arguments = f"--address={cluster.address}", "--num-cpus=1", '--resources={"here": 1}'
        provider.launch(launch_of(*arguments, partition="scavenger", time_limit=30))
        node = until(lambda: [each for each in ftray.nodes() if "here" in each["Resources"]], "the node")[0]
        assert node["Labels"][MARKET_LABEL] == SPOT
        assert end_of(node["Labels"]) == pytest.approx(time.time() + 1_740, abs=60)

        @ftray.remote(max_retries=0, resources={"here": 1})
        def await_notice() -> tuple[str, float, bytes]:
            while (notice := ftray.get_runtime_context().get_drain_notice()) is None:
                time.sleep(0.1)
            return notice.reason, notice.seconds_left, bytes(1 << 20)

        result = await_notice.remote()
        until(lambda: not ftray.available_resources().get("here"), "the task to start")
        until(lambda: "ftray-notice" in slurm.run("squeue", "--steps", "--format=%j"), "the step")
        slurm.preempt()
        until(lambda: not slurm.jobs(), "the job's end")
        reason, left_s, _ = ftray.get(result)
        assert "preempted" in reason and 0 < left_s <= 30


def test_a_job_grows_the_cluster_loses_a_node_and_the_leader_and_shrinks_it(slurm: Slurm, tmp_path: Path) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(f'name = "job"\nidle_timeout_s = 3\n[provider]\ntype = "slurm"\npoll_interval_s = 1\n{NODE_TYPE}')

    def kill_machine(machine: Machine) -> None:
        for process in slurm.processes(machine.name):
            with contextlib.suppress(psutil.Error):
                process.kill()

    with Cluster(heads=3, nodes=0, autoscaling_config=file) as cluster:
        ftray.init(address=cluster.add_node(num_cpus=0).session_dir)
        observer = cluster.provider()
        assert observer is not None

        def machines() -> list[Machine]:  # Only the instance that terminated a failed job forgets it.
            return [each for each in observer.machines() if each.state is not MachineState.ENDED]

        with ClusterConnection(locate(cluster.address, cluster.session_root)) as connection:
            run_autoscaled_job(connection, machines, kill_machine, lambda: cluster.kill_head(cluster.leader()), 120)
        until(lambda: not slurm.jobs(), "the end of all jobs")
