"""The logic of submitted jobs: requests, records, copies of logs, and the client's choices."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.cli.job import read_environment, shell_command, whole_lines
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.operations.admin import job_records as r
from ftray.operations.admin.dashboard_servers import Server, find_servers, further_servers
from ftray.operations.jobs import uploads
from ftray.operations.jobs.entrypoint import GUARD, variables_for
from ftray.operations.jobs.output import choose_copies
from ftray.operations.jobs.requests import environment_of, parse_request
from ftray.operations.jobs.supervisor import outcome_of, was_killed
from ftray.raylet.admin.job_log_files import JobLogFiles
from ftray.raylet.session.addresses import is_url


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"entrypoint": " "}, "not empty"),
        ({"entrypoint": "a\0"}, "NUL"),
        ({"entrypoint": "x" * 100_001}, "over the limit"),
        ({"entrypoint": "\ud800"}, "not a job request"),
        ({"metadata": {"a": 1}}, "not a job request"),
        ({"metadata": {"a": "x" * 70_000}}, "over the limit"),
        ({"runtime_env": {"a": 10**30}}, "not a job request"),
        ({"submission_id": "x" * 257}, "over the limit"),
        ({"submission_id": "../x"}, "part of a URL"),
        ({"job_id": "x/logs"}, "part of a URL"),
        ({"entrypoint_num_cpus": -1}, "resources are not valid"),
        ({"submitter_user": "x" * 2_000}, "over the limit"),
        ({"max_restarts": -2}, "max_restarts must be"),
        ({"runtime_env": {"env_var": {}}}, "did you mean 'env_vars'"),
        ({"runtime_env": {"conda": "x"}}, "runtime_env is not valid"),
        ({"runtime_env": {"py_modules": [1]}}, "runtime_env is not valid"),
    ],
)
def test_a_bad_request_is_explained(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        environment_of(parse_request(json.dumps({"entrypoint": "true", **fields}).encode()), str)


def test_another_user_may_repeat_a_submission() -> None:
    request = r.JobRequest(entrypoint="true", submitter_user="ada", submitter_host="laptop")
    assert request.repeats(r.JobRequest(entrypoint="true"))
    assert not request.repeats(msgspec.structs.replace(request, entrypoint="false"))


@given(st.lists(st.text("ab\r\n", max_size=6)))
def test_a_pipe_gets_the_last_state_of_each_line_however_the_output_is_cut(pieces: list[str]) -> None:
    lines = ["".join([each for each in line.split("\r") if each][-1:]) for line in "".join(pieces).split("\n")]
    assert "".join(whole_lines(pieces)) == "\n".join(lines)


def test_a_bar_is_one_line_of_a_failure() -> None:
    tail = b"ValueError: bad\n" + b"".join(b"\r%d%%" % percent for percent in range(61))
    assert outcome_of(1, False, tail).message.endswith("Its last output:\nValueError: bad\n60%")


def test_records_of_an_earlier_job_with_the_same_id_do_not_count() -> None:
    old, new, other = (
        r.Submission(name, bytes([number]) * 16, number, r.JobRequest(entrypoint="true"))
        for number, name in enumerate(("a", "a", "ab"))
    )
    outcome = r.Outcome(r.FAILED, "", 0)
    records = {r.key_of(each, r.SUBMISSION): each for each in (other, new)}
    records |= {r.key_of(each, r.OUTCOME): outcome for each in (old, other)}
    jobs, strays = r.jobs_in({key: msgspec.msgpack.encode(value) for key, value in records.items()})
    assert [(job.submission, job.outcome) for job in jobs] == [(new, None), (other, outcome)]
    assert strays == [r.key_of(old, r.OUTCOME)]


def test_only_the_oldest_finished_jobs_are_deleted() -> None:
    submission = r.Submission("a", b"", 0, r.JobRequest(entrypoint="true"))
    jobs = [r.Job(submission, outcome=r.Outcome(r.FAILED, "", end), size_bytes=10) for end in (3, 1, 2)]
    running = r.Job(submission, size_bytes=1_000)
    assert r.oldest_beyond([running, *jobs], 3, 30) == []
    assert r.oldest_beyond([running, *jobs], 2, 30) == [jobs[1]]
    assert r.oldest_beyond([running, *jobs], 3, 19) == [jobs[2], jobs[1]]


def test_uploads_expire_sooner_beyond_the_limits() -> None:
    ages = {b"new": (0, uploads.PINNED_BYTES_MAX), b"young": (59_000, 1), b"older": (61_000, 1)}
    assert uploads.expired({key: uploads.Pin(-age, size) for key, (age, size) in ages.items()}, 0) == [b"older"]
    assert uploads.expired({b"a": uploads.Pin(0, 1), b"b": uploads.Pin(-1, 1)}, uploads.PIN_MS) == [b"b"]


OUTPUT = bytes(range(200))


@given(st.lists(st.tuples(st.integers(0, 150), st.integers(1, 50)), max_size=8), st.integers(0, 210))
def test_a_copy_returns_the_right_bytes_despite_repeats_and_gaps(writes: list[tuple[int, int]], wanted: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        files = JobLogFiles(folder)
        stored = set[int]()
        for offset, size in writes:
            files.write("log", offset, OUTPUT[offset : offset + size], 20, 100)
            stored.update(range(offset, offset + size))
        offset, data, size = files.read("log", wanted)
        assert (data, size) == (OUTPUT[offset : offset + len(data)], max(stored, default=-1) + 1)
        assert (offset if data else None) == min((each for each in stored if each >= wanted), default=None)


def test_logs_are_bounded(tmp_path: Path) -> None:
    files = JobLogFiles(str(tmp_path), logs_max=2, total_bytes_max=50)
    for offset in range(0, 100, 10):
        files.write("long", offset, bytes(10), 10, 3)
    assert files.read("long", 0)[0] == 70
    files.write("b", 0, b"b", 10, 3)
    files.write("c", 0, b"c", 10, 3)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["b.0.log", "c.0.log"]
    files.write("d", 0, bytes(50), 10, 3)
    assert [path.name for path in tmp_path.iterdir()] == ["d.0.log"]


def node(name: str, host: str, **fields: Any) -> NodeRecord:
    return NodeRecord(
        name.encode(), f"tcp:{host}:1", fields.pop("has", {}), fields.pop("labels", {}), 1, host, 1, **fields
    )


def test_copies_go_to_other_machines_and_one_head() -> None:
    own = node("own", "a")
    unfit = [
        own, node("dead", "d", state=NodeState.DEAD), node("drained", "e", draining="why"),
        node("laptop", "f", labels={"ftray.io/driver-node": "true"}),
    ]  # fmt: skip
    assert choose_copies(unfit, own, ()) == []
    nodes = [*unfit, node("beside", "a"), node("by the head", "b"), node("far", "c")]
    nodes.append(node("head", "b", has={"node:__internal_head__": 1}))
    assert [each.node_id for each in choose_copies(nodes, own, ())] == [b"head", b"far"]


def test_an_entrypoint_does_not_inherit_a_workers_limits() -> None:
    worker = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "3", "CUDA_VISIBLE_DEVICES": "1"}
    found = variables_for(worker, {"CUDA_VISIBLE_DEVICES": "0,1"}, {"MKL_NUM_THREADS": "3"}, gpus=False)
    assert [found.get(name) for name in worker] == [None, "3", "0,1"]
    assert variables_for(worker, {}, {}, gpus=True)["CUDA_VISIBLE_DEVICES"] == "1"


def test_the_client_follows_loopback_urls_only_without_a_tunnel() -> None:
    published = ["http://127.0.0.1:1", "http://127.0.0.1:2", "http://10.0.0.1:3"]
    for url, further in (
        ("http://localhost:1", published[1:]),
        ("http://127.0.0.1:9", published[2:]),
        ("https://x", []),
    ):
        asked = Server(url, "token")
        assert [each.url for each in further_servers([asked], asked, published)] == further


@pytest.mark.parametrize("address", ["ray://127.0.0.1:1", "http://", "http://127.0.0.1:port", "http://127.0.0.1:1,"])
def test_a_bad_address_is_explained(address: str) -> None:
    with pytest.raises(ValueError, match="is not a dashboard's address"):
        find_servers(address)


def test_commands_accept_the_address_at_which_a_client_reaches_a_dashboard(tmp_path) -> None:
    address = "ftray+https://127.0.0.1:1/cluster"
    assert is_url(address)
    assert [server.url for server in find_servers(address, str(tmp_path))] == ["https://127.0.0.1:1/cluster"]


def test_entrypoints_keep_their_words() -> None:
    assert shell_command(("a && b",)) == "a && b"
    assert shell_command(("echo", "a && b", "$HOME")) == "echo 'a && b' '$HOME'"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("name", "text"),
    [("a.yaml", "env_vars:\r\n  A: 1.10\r\n  B: é\r\n"), ("a.json", '{\r\n\t"env_vars": {"A": "1.10", "B": "é"}}')],
)
def test_environment_files_work_as_people_save_them(tmp_path: Path, name: str, text: str, encoding: str) -> None:
    (tmp_path / name).write_bytes(text.encode(encoding))
    assert read_environment(str(tmp_path / name), None) == {"env_vars": {"A": "1.10", "B": "é"}}


def test_aliases_and_merged_keys_work_in_an_environment_file(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("config: &base {A: x, B: y}\nenv_vars:\n  <<: *base\n  B: z\n")
    assert read_environment(str(tmp_path / "a.yaml"), None)["env_vars"] == {"A": "x", "B": "z"}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a0: &a0 [x]\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}, *a{i}]\n" for i in range(60)), "counting aliases"),
        ("a: &a [*a]", "counting aliases"),
        ("pip: [a]\nenv_vars: {}\npip: [b]", "'pip' twice, at lines 1 and 3"),
        ("env_vars:\n  A: 1\n  A: 2", "'A' twice"),
    ],
    ids=["doubling", "circular", "field", "variable"],
)
def test_huge_aliases_and_repeated_keys_are_refused(tmp_path: Path, text: str, reason: str) -> None:
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(ValueError, match=reason):
        read_environment(str(tmp_path / "a.yaml"), None)


def test_only_the_exit_codes_of_signals_count_as_kills() -> None:
    assert [code for code in (-9, 0, 1, 128, 137, 143, 200, 254, 255) if was_killed(code)] == [-9, 137, 143]


@pytest.mark.parametrize("text", ["- a list", "a: [", "a: !!python/name:os.getpid", "[\n" * 5_000])
def test_a_bad_environment_file_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(ValueError, match=r"a\.yaml: it "):
        read_environment(str(tmp_path / "a.yaml"), None)


def test_an_entrypoint_starts_in_a_session_of_its_own_with_default_signals_and_no_other_descriptors() -> None:
    command = "grep SigIgn /proc/$$/status; cut -d' ' -f1,6 /proc/$$/stat; readlink /proc/$$/fd/0; ls /proc/$$/fd"
    with open(os.devnull, "wb") as reports:
        arguments = [sys.executable, "-I", "-S", GUARD, str(reports.fileno()), command]
        with Popen(arguments, stdin=PIPE, stdout=PIPE, pass_fds=[reports.fileno()], text=True) as guard:
            _, ignored, pid, session, stdin, *descriptors = guard.stdout.read().split()
    assert not int(ignored, 16) & (1 << signal.SIGPIPE - 1 | 1 << signal.SIGXFSZ - 1)
    assert (session, stdin, descriptors) == (pid, os.devnull, ["0", "1", "2"])
