"""A job submitted from a machine without a node, while machines lose power."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.machines import Machine, network

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.waits, pytest.mark.needs("namespaces")]

NODE = ("--object-store-memory", "80MB")
TRAINING = """
import os, socket, sys, time, ftray
ftray.init(namespace="training")

@ftray.remote(num_cpus=0, resources={"keeper": 0.5})
class Progress:
    starts = steps = 0

    def start(self):
        self.starts += 1
        return self.starts

    def step(self):
        self.steps += 1
        return f"{open('word.txt').read()} {self.steps}"

progress = Progress.options(name="progress", lifetime="detached", get_if_exists=True).remote()
start = ftray.get(progress.start.remote())
print("started", socket.gethostname())
for _ in range(10_000 if start == 1 else 3):
    print(ftray.get(progress.step.remote()))
    time.sleep(0.1)
sys.exit(5)
"""


def test_a_job_is_followed_while_the_leader_and_then_its_machine_lose_power() -> None:
    with network(6) as machines:
        heads = machines[:3]
        nodes = machines[3:5]
        laptop = machines[5]
        address = ",".join(f"{each.address}:6380" for each in heads)

        def start(machine: Machine) -> None:
            machine.environ["FTRAY_INCLUDE_DASHBOARD"] = "1"
            host = ("--host", machine.address, "--dashboard-host", machine.address)
            machine.ftray("start", "--head", "--heads", address, *host, "--num-cpus", "0", *NODE)

        with ThreadPoolExecutor() as pool:
            list(pool.map(start, heads))
        for machine, resources in zip(nodes, ({}, {"keeper": 1})):
            machine.ftray("start", "--address", address, "--resources", json.dumps(resources), *NODE)
        # Actors go to the node with the fewest, so this one leaves the first node to the job.
        nodes[1].python(
            "import ftray; ftray.init('auto'); A = ftray.remote(resources={'keeper': 0.001})(type('A', (), {'f': "
            "lambda self: 0})); ftray.get(A.options(lifetime='detached', name='a').remote().f.remote())"
        )
        (row,) = (row for row in heads[0].ftray("heads", "list")["heads"] if row["role"] == "leader")
        (leader,) = (head for head in heads if f"{head.address}:" in row["endpoint"])

        laptop.run(
            "sh", "-c", 'mkdir /tmp/work; echo "$0" > /tmp/work/train.py; printf step > /tmp/work/word.txt', TRAINING
        )
        job = (sys.executable, "-m", "ftray.cli", "job")
        words = ("--address", f"http://{leader.address}:8265", "--working-dir", "/tmp/work", "--max-restarts", "1")
        command = (*job, "submit", *words, "--submission-id", "train", "--", "python", "train.py")
        with laptop.start(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as client:
            try:
                assert client.stdout is not None
                lines = []
                for line in client.stdout:
                    lines.append(line)
                    if line == "step 5\n":
                        leader.power_off()
                    elif line == "step 100\n":
                        nodes[0].power_off()
                assert client.wait() == 5, client.communicate()[1]
            finally:
                client.kill()
        assert [line for line in lines if line.startswith("started")] == ["started machine-4\n", "started machine-5\n"]
        steps = [int(line.split()[1]) for line in lines if line.startswith("step")]
        assert steps[:-3] == list(range(1, len(steps) - 2)), "lines were lost or repeated"
        assert any("restart 1 of the job" in line and "heartbeat_timeout_ms" in line for line in lines)
        assert laptop.run(*job, "logs", "--address", address, "train") == "".join(lines[1:])
