"""Reading the output of a restarted job."""

from __future__ import annotations

import base64
from types import SimpleNamespace

import pytest

from ftray.operations.admin.job_logs import LOST_START, TAIL, TAIL_ATTEMPTS, TAIL_BYTES, JobLogs
from ftray.raylet.admin.job_log_files import JobLogFiles


def logs_of(starts, reply, holders):
    """The reader of a running job, whose nodes answer with `reply(query)`."""
    logs = JobLogs(SimpleNamespace(ask=lambda queries, _: [reply(x) for _, x in queries], kv_get=lambda *_: None))
    attempts = [SimpleNamespace(incarnation=number, node_id=b"n", log_copies=()) for number in range(starts)]
    job = SimpleNamespace(attempts=attempts, outcome=None, log_name=str, submission=SimpleNamespace(supervisor=b""))
    node = SimpleNamespace(endpoint="")
    logs._table = SimpleNamespace(get=lambda _: job, heads=list, live=lambda ids: [node] * len(ids) * holders)
    return logs


@pytest.mark.parametrize(("holders", "text"), [(0, LOST_START), (1, "")])
def test_a_start_whose_output_is_gone_differs_from_one_that_printed_nothing(holders, text):
    empty = SimpleNamespace(error="", answer=lambda: {"offset": 0, "data": "", "size_bytes": 0})
    logs = logs_of(2, lambda query: empty, holders)
    assert logs.read("job") == (text, "1-0", False, True, False)


@pytest.mark.parametrize(
    ("sizes", "first"),
    [
        ([5, 7], (5, "0-5", False)),
        ([5, TAIL_BYTES - 2], (2, "0-5", True)),
        ([5, TAIL_BYTES + 1], (TAIL_BYTES, f"1-{TAIL_BYTES + 1}", True)),
        ([1] * (TAIL_ATTEMPTS + 1), (1, "1-1", True)),
    ],
)
def test_the_tail_reaches_into_earlier_starts(tmp_path, sizes, first):
    files = JobLogFiles(str(tmp_path))
    for number, size_bytes in enumerate(sizes):
        files.write(str(number), 0, b"x" * size_bytes, 1 << 20, 1)

    def reply(query):
        offset, data, size_bytes = files.read(query.name, query.offset)
        answer = {"offset": offset, "data": base64.b64encode(data), "size_bytes": size_bytes}
        return SimpleNamespace(error="", answer=lambda: answer)

    chunk = logs_of(len(sizes), reply, holders=1).read("job", TAIL)
    assert (len(chunk.text), chunk.cursor, chunk.trimmed) == first
