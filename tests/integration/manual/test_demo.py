"""The demo with real processes: exact while they are killed, honest when something differs, and ended by Ctrl-C.

The runs with kills are `alone`: starting their six nodes takes up to ten seconds of CPU time, and other tests' clusters
can leave them less than half a core.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support.processes import MARK, ROOT, kill_marked, marked, wait_for_none, wait_until

from ftray.chaos.demo import command, job
from ftray.chaos.demo.counting import Counts, differences
from ftray.chaos.demo.killer import DRIVER, WORKER, victims

pytestmark = pytest.mark.heavy


class Demo:
    """`python -m ftray.demo` in a process of its own."""

    def __init__(self, *arguments: str) -> None:
        self.mark = uuid.uuid4().hex
        self.out = tempfile.TemporaryFile()
        environ = {name: value for name, value in os.environ.items() if not name.startswith("FTRAY_")}
        self.process = subprocess.Popen(
            [sys.executable, "-u", "-W", "error", "-m", "ftray.demo", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=self.out,
            stderr=subprocess.STDOUT,
            env={**environ, MARK: self.mark, "PYTHONPATH": str(ROOT)},
            cwd=ROOT,
        )

    def text(self) -> str:
        return os.pread(self.out.fileno(), 1 << 20, 0).decode()

    def finish(self) -> int:
        code = self.process.wait(50)
        wait_for_none(lambda: marked(self.mark), 5.0, "processes of the demo")
        return code

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        kill_marked(self.mark)
        print(self.text())  # pytest shows it if the test has failed
        self.out.close()


@pytest.fixture
def demo() -> Iterator[Any]:
    started: list[Demo] = []

    def start(*arguments: str) -> Demo:
        started.append(Demo(*arguments))
        return started[-1]

    yield start
    for each in started:
        each.close()


@pytest.mark.slow
@pytest.mark.alone
def test_the_result_is_exact_while_workers_the_gatherer_and_the_driver_are_killed(demo: Any) -> None:
    """The files are few, and counted long before a killed head is back: the job goes on until all kills are made."""
    run = demo("--json", "--files", "30", "--kills", "5", "--seed", "1", "--cpus", "2")
    assert run.finish() == 0, run.text()
    answer = json.loads(run.text())
    assert answer["ok"] is True and answer["differences"] == []
    assert answer["files"] == 30
    assert answer["top_identifiers"][0][0] == "self"
    kills = answer["kills"]
    assert [kill["victim"] for kill in kills] == victims(5)
    # The first one is always in the middle of a task, or just behind its end.
    recovered = [kill for kill in kills if kill["recovery_ms"] is not None]
    assert answer["run_again"] >= len([kill for kill in recovered if kill["victim"] == WORKER])
    assert all(kill["recovery_ms"] > 0 for kill in recovered)
    driver = answer["driver_kill"]
    assert driver["recovery_ms"] > 0 and 0 < driver["skipped"] <= driver["finished_before"]


def test_undisturbed_nothing_is_repeated_and_plain_text_is_shown(demo: Any) -> None:
    run = demo("--no-chaos", "--files", "30", "--cpus", "2")
    assert run.finish() == 0, run.text()
    text = run.text()
    assert "in 30 files" in text and "undisturbed" in text and "files: " in text
    assert "tasks: " in text and "\x1b" not in text
    assert "The results are the same" in text
    assert "SIGKILL " not in text
    assert all(f"\n  {victim} " in text for victim in (*victims(5), DRIVER)), "each name is explained"
    (page,) = re.findall(r"docs/\S+", text.partition("The results are the same")[2])
    assert (ROOT / page).exists()


@pytest.mark.slow
@pytest.mark.alone
def test_ctrl_c_ends_it_with_130_and_leaves_nothing(demo: Any) -> None:
    run = demo("--files", "70", "--cpus", "2")
    for stage in ("The same in", "tasks: "):
        wait_until(lambda: stage in run.text() or run.process.poll() is not None, 20.0, stage)  # noqa: B023
    run.process.send_signal(signal.SIGINT)
    assert run.finish() == 130, run.text()
    assert run.text().endswith("interrupted\n")
    assert "Traceback" not in run.text()


@pytest.mark.slow
def test_a_difference_is_shown_and_is_the_exit_code(monkeypatch: pytest.MonkeyPatch) -> None:
    plain = command.count_plainly

    def count_one_too_many(*arguments: Any) -> Counts:
        counts = plain(*arguments)
        counts.words["self"] += 1
        return counts

    monkeypatch.setattr(command, "count_plainly", count_one_too_many)
    result = CliRunner().invoke(command.main, ["--no-chaos", "--files", "10", "--cpus", "2", "--seed", "5"])
    assert result.exit_code == 1, result.output
    assert "The results differ" in result.output
    assert "word 'self': " in result.output
    assert "with the seed 5" in result.output


def test_a_job_that_goes_on_has_a_sum_of_each_pass(session: Any, tmp_path: Path) -> None:
    """Two rounds, and three more: the second pass is whole, of the third there is only the first round. Last, since
    its session stays until the end of the module, and the demo begins its own."""
    answers = [True, True, True, False]
    files = [str(path) for path in sorted((ROOT / "ftray" / "chaos" / "demo").glob("*.py"))]
    chunks = [files[index % len(files) :][:1] for index in range(job.CHUNKS_PER_ROUND + 2)]
    sums = job.run(chunks, str(tmp_path / "trace"), lambda: answers.pop(0))
    assert answers == [] and len(sums) == 3
    expected = job.count_files([path for chunk in chunks for path in chunk])
    assert [differences(each, expected) for each in sums] == [[], [], []]
