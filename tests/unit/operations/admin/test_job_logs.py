"""Reading the output of a restarted job."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ftray.operations.admin.job_logs import LOST_START, JobLogs


@pytest.mark.parametrize(("holders", "text"), [(0, LOST_START), (1, "")])
def test_a_start_whose_output_is_gone_differs_from_one_that_printed_nothing(holders, text):
    empty = SimpleNamespace(error="", answer=lambda: {"offset": 0, "data": "", "size_bytes": 0})
    logs = JobLogs(SimpleNamespace(ask=lambda queries, _: [empty] * len(queries), kv_get=lambda *_: None))
    attempts = [SimpleNamespace(incarnation=number, node_id=b"n", log_copies=()) for number in (0, 1)]
    job = SimpleNamespace(attempts=attempts, outcome=None, log_name=str, submission=SimpleNamespace(supervisor=b""))
    node = SimpleNamespace(endpoint="")
    logs._table = SimpleNamespace(get=lambda _: job, heads=list, live=lambda ids: [node] * len(ids) * holders)
    assert logs.read("job") == (text, "1-0", False, True)
