"""The local provider's processes, without a cluster: their `ftray start` waits for a head that never answers."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from support.local_machines import launch_of, provider_at
from support.processes import is_running, wait_until

from ftray.autoscaler.provider import Launch, Machine, MachineState, ProviderError
from ftray.autoscaler.providers.local import LocalProvider
from ftray.autoscaler.teardown import terminate_all
from ftray.raylet.session import dir_lock, scratch

pytestmark = pytest.mark.heavy

TIMEOUT_S = 40


def wait_for(provider: LocalProvider, state: MachineState) -> Machine:
    [machine] = wait_until(lambda: [each for each in provider.machines() if each.state is state], TIMEOUT_S)
    return machine


@pytest.fixture
def root() -> Iterator[str]:
    with scratch.folder() as folder:
        yield folder
        terminate_all(provider_at(folder))


@pytest.fixture
def waiting() -> Iterator[Launch]:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield launch_of("start", f"--address=127.0.0.1:{closed.getsockname()[1]}", "--block", "--wait=60")


def test_a_machine_is_launched_once_and_found_only_by_its_cluster(root: str, waiting: Launch) -> None:
    provider_at(root).launch(waiting)
    other_head = provider_at(root)
    machine = wait_for(other_head, MachineState.RUNNING)
    other_head.launch(waiting)
    assert other_head.machines() == [machine]
    assert provider_at(root, "c2").machines() == []
    process = psutil.Process(int(machine.name.split()[1]))
    assert process.ppid() != os.getpid()
    assert "ab" * 32 not in " ".join(process.cmdline())
    for _ in range(2):
        other_head.terminate(machine)
        assert other_head.machines() == []
    wait_until(lambda: not is_running(process.pid), TIMEOUT_S)


@pytest.mark.parametrize("call", ["listdir", "mkdir"])
def test_the_last_machine_may_be_removed_during_a_listing_or_a_launch(
    root: str, waiting: Launch, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    folder = Path(root, "machines", "c1")
    provider = provider_at(root)
    original = getattr(os, call)
    folder.mkdir(parents=True)

    def remove_the_folder_first(path, *arguments):
        if Path(path).is_relative_to(folder):
            monkeypatch.undo()
            folder.rmdir()
        return original(path, *arguments)

    monkeypatch.setattr(os, call, remove_the_folder_first)
    if call == "listdir":
        assert provider.machines() == []
    else:
        provider.launch(waiting)
        wait_for(provider, MachineState.RUNNING)


def test_an_ended_machine_says_why(root: str, waiting: Launch) -> None:
    provider = provider_at(root)
    provider.launch(launch_of(*waiting.arguments, "--wait=0"))
    failed = wait_for(provider, MachineState.ENDED)
    assert failed.reason.startswith("no head answers")
    provider.terminate(failed)
    provider.launch(waiting)
    os.kill(int(wait_for(provider, MachineState.RUNNING).name.split()[1]), signal.SIGKILL)
    assert wait_for(provider, MachineState.ENDED).reason == "it was killed"


def test_a_launcher_that_crashes_leaves_an_ended_machine(root: str, monkeypatch: pytest.MonkeyPatch) -> None:
    provider = provider_at(root)
    monkeypatch.setattr(provider, "_spawn", lambda *arguments: sys.exit())
    with pytest.raises(SystemExit):
        provider.launch(launch_of())
    assert [each.reason for each in provider.machines()] == ["its launch was interrupted"]
    assert terminate_all(provider) == 1


def test_a_process_with_a_reused_pid_is_not_signalled(
    root: str, waiting: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = provider_at(root)
    provider.launch(waiting)
    machine = wait_for(provider, MachineState.RUNNING)
    path = Path(root, "machines", "c1", "01", "process")
    recorded = path.read_text()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as stranger, monkeypatch.context() as patch:
        earlier = {"pid": stranger.pid, "start_ticks": dir_lock.start_ticks(stranger.pid) - 1}
        path.write_text(json.dumps(json.loads(recorded) | earlier))
        for name in ("STOP_TIMEOUT_S", "KILL_TIMEOUT_S"):
            patch.setattr(f"ftray.autoscaler.providers.local.{name}", 0.05)
        with pytest.raises(ProviderError, match="does not exit"):
            provider.terminate(machine)
        path.write_text(recorded)
    assert stranger.returncode == 0
