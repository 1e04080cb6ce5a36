"""A private Slurm cluster in a temporary folder: munged, slurmctld, and one slurmd for each of several nodes.

The nodes share this machine and differ by port. The daemons need root, to start jobs.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

NODES = ("n1", "n2", "n3", "n4", "n5")
PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
WAIT_S = 120.0
CONFIGURATION = """\
ClusterName=test
SlurmctldHost={host}({address})
SlurmctldPort={port}
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
DefMemPerCPU=500
GresTypes=gpu
ReturnToService=1
EnforcePartLimits=ALL
MaxJobCount=200
{nodes}
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
PartitionName=main Nodes=ALL Default=YES MaxTime=60 PriorityTier=2 PreemptMode=OFF
PartitionName=scavenger Nodes=n1,n2 MaxTime=60 PriorityTier=1 GraceTime=40
PartitionName=closed Nodes=ALL State=DOWN
"""


def missing() -> str:
    """Why Slurm cannot run here; empty if it can."""
    if absent := [name for name in ("munged", "slurmctld", "slurmd", "sbatch") if not shutil.which(name, path=PATH)]:
        return f"{', '.join(absent)} not found: apt-get install slurm-wlm munge"
    return "slurmd needs root" if os.geteuid() else ""


def until[T](condition: Callable[[], T], what: str, timeout_s: float = WAIT_S) -> T:
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
    return result


@contextlib.contextmanager
def _ipv4_configured() -> Iterator[None]:
    """Slurm resolves with AI_ADDRCONFIG, which fails where 127.0.0.1 is the only address, as in a new namespace."""
    addresses = [
        each.address for all_ in psutil.net_if_addrs().values() for each in all_ if each.family == socket.AF_INET
    ]
    if addresses != ["127.0.0.1"]:
        yield
        return
    subprocess.run(["ip", "address", "add", "127.0.0.2/8", "dev", "lo"], check=True)
    try:
        yield
    finally:
        subprocess.run(["ip", "address", "del", "127.0.0.2/8", "dev", "lo"], check=True)


class Slurm:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.conf = folder / "slurm.conf"
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def environ(self) -> dict[str, str]:
        """The environment of a user of this cluster."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "SBATCH", "FTRAY"))}
        return {**kept, "SLURM_CONF": str(self.conf)}

    def start(self) -> None:
        folder = self.folder
        host = socket.gethostname().split(".")[0]
        address = socket.gethostbyname(socket.gethostname())  # With NoInAddrAny, the daemons listen only there.
        with contextlib.ExitStack() as held:
            port, *ports = (held.enter_context(socket.create_server((address, 0))).getsockname()[1] for _ in range(6))
        nodes = "\n".join(
            f"NodeName={name} NodeHostname={host} NodeAddr={address} Port={port} CPUs=4 RealMemory=4000 Gres=gpu:2 "
            f"Features={'fast' if name == 'n5' else 'plain'}"
            for name, port in zip(NODES, ports, strict=True)
        )
        self.conf.write_text(CONFIGURATION.format(host=host, address=address, port=port, folder=folder, nodes=nodes))
        for number in range(2):
            (folder / f"gpu{number}").symlink_to("/dev/null")
        (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-1] Flags=nvidia_gpu_env\n")
        (folder / "munge.key").touch(0o600)
        (folder / "munge.key").write_bytes(os.urandom(128))
        files = (f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed", "log"))
        self._spawn("munged", "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        until((folder / "munge.socket").exists, "munged")
        self.start_controller()
        for name in NODES:
            self.start_node(name)
        self.wait_until_idle()

    def start_controller(self) -> None:
        self._spawn("slurmctld", "slurmctld", "-D")
        until(lambda: "is UP" in self.run("scontrol", "ping", check=False), "slurmctld")

    def start_node(self, name: str) -> None:
        self._spawn(name, "slurmd", "-D", "-N", name)

    def _spawn(self, name: str, program: str, *arguments: str) -> None:
        with open(self.folder / f"{name}.out", "ab") as output:
            self.daemons[name] = subprocess.Popen(
                [shutil.which(program, path=PATH) or program, *arguments],
                env=self.environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=self.folder,
            )  # fmt: skip

    def stop_daemon(self, name: str) -> None:
        daemon = self.daemons.pop(name)
        daemon.terminate()
        try:
            daemon.wait(20)
        except subprocess.TimeoutExpired:
            daemon.kill()
            daemon.wait()

    def run(self, *command: str, check: bool = True) -> str:
        done = subprocess.run(command, env=self.environ, capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()

    def jobs(self) -> list[str]:
        """The ids of the jobs that have not ended."""
        return self.run("squeue", "--noheader", "--format=%i").split()

    def processes(self, job: str = "", node: str = "") -> list[psutil.Process]:
        """The processes of this cluster's jobs."""
        wanted = {"SLURM_CONF": str(self.conf), "SLURM_JOB_ID": job, "SLURMD_NODENAME": node}
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                environ = process.environ()
                if "SLURM_JOB_ID" in environ and all(environ.get(k) == v for k, v in wanted.items() if v):
                    found.append(process)
        return found

    def preempt(self) -> None:
        """Submits a job that needs the machines of the partition `scavenger`."""
        self.run("sbatch", "--nodelist=n1,n2", "--exclusive", "--output=/dev/null", "--wrap=true")

    def wait_until_idle(self) -> None:
        until(lambda: self.run("sinfo", "-h", "-p", "main", "-o", "%t %D") == f"idle {len(NODES)}", "idle nodes")

    def cancel_all(self) -> None:
        if jobs := self.jobs():
            self.run("scancel", *jobs, check=False)
        until(lambda: not self.jobs(), "the end of all jobs")

    def stop(self) -> None:
        for name in reversed(list(self.daemons)):
            self.stop_daemon(name)


@contextlib.contextmanager
def running_slurm() -> Iterator[Slurm]:
    # The folder's name is short, for the paths of unix sockets.
    with _ipv4_configured(), tempfile.TemporaryDirectory(prefix="slurm") as folder:
        slurm = Slurm(Path(folder))
        try:
            slurm.start()
            yield slurm
            slurm.cancel_all()
        finally:
            slurm.stop()
