"""A cluster from a plain `ftray start --head` is given three heads with the commands of the manual."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile

import pytest
from support.processes import environ_without_settings, is_running, run_driver, wait_until

from ftray.cluster_utils import free_ports

CREATE = """
import ftray
ftray.init("auto", namespace="ns")
@ftray.remote(durable=True, lifetime="detached", name="counter", num_cpus=0)
class Counter:
    count = 0
    def add(self):
        self.count += 1
        return self.count
say(ftray.get(Counter.remote().add.remote()))
"""
ADD = """
import ftray
ftray.init("auto", namespace="ns")
say(ftray.get(ftray.get_actor("counter").add.remote(), timeout=30))
"""


@pytest.mark.slow
@pytest.mark.parametrize("throwaway", [False, True])
def test_a_single_head_is_given_two_more_and_keeps_its_state(throwaway):
    ports = free_ports(3)
    pids = {}
    first = f"127.0.0.1:{ports[0]}"

    def begin(*words):
        command = [sys.executable, "-m", "ftray.cli", *map(str, words), "--json"]
        return subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def end(process):
        output, errors = process.communicate(timeout=50)
        assert process.returncode == 0, (output, errors)
        return json.loads(output) | {"notes": errors}

    def start(*indexes):
        joins = lambda index: ["--address", first] if index else []  # noqa: E731
        common = ["start", "--head", "--num-cpus", 1, "--include-dashboard", "false", *["--throwaway"] * throwaway]
        processes = [begin(*common, "--port", ports[index], *joins(index)) for index in indexes]
        answers = [end(each) for each in processes]
        pids.update((index, answer["pid"]) for index, answer in zip(indexes, answers))
        return answers[0]

    def kill(*indexes):
        killed = [pids.pop(index) for index in indexes]
        for pid in killed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not any(map(is_running, killed)))

    def count(code):
        with run_driver(code, 45, environ) as driver:
            return int(driver.out)

    with tempfile.TemporaryDirectory() as root:  # `tmp_path` is too long for sockets.
        environ = environ_without_settings() | {"FTRAY_SESSION_ROOT": root, "FTRAY_TOKEN": "ab" * 32}
        try:
            cluster_id = start(0)["cluster_id"]
            assert count(CREATE) == 1
            assert (f"now keeps its state in {root}/gcs-127.0.0.1-{ports[0]}" in start(1)["notes"]) == throwaway
            assert "now keeps" not in start(2)["notes"]
            for port in ports[1:]:
                heads = end(begin("heads", "add", f"127.0.0.1:{port}"))["heads"]
            assert [each["voter"] for each in heads] == [True] * 3
            assert count(ADD) == 2

            kill(0)
            assert count(ADD) == 3

            kill(1, 2)
            again = start(0, 2)  # each with its first command
            assert again["cluster_id"] == cluster_id
            assert again["resumed"]
            assert count(ADD) == 4
        finally:
            kill(*pids)
