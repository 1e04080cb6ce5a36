"""Progress of `get` and `wait` where stderr is not a terminal, in virtual time."""

from __future__ import annotations

import contextlib
import io
import re
import time

import pytest
from support.simulation import simulated

import ftray


@ftray.remote
def nap(seconds, fail=False):
    time.sleep(seconds)
    if fail:
        raise ValueError("as asked")
    return seconds


@contextlib.contextmanager
def shown():
    lines = []
    with contextlib.redirect_stderr(io.StringIO()) as stream:
        yield lines
    lines += [line for line in stream.getvalue().splitlines() if line.startswith("(ftray) ")]


@simulated(nodes=1, cpus=1)
def test_only_long_calls_that_ask_show_progress(cluster):
    with shown() as lines:
        ftray.get(nap.remote(3))
        ftray.get(nap.remote(0.5), progress=True)
        with pytest.raises(TypeError, match="progress must be"):
            ftray.get(nap.remote(0), progress="yes")
        with pytest.raises(TypeError, match="takes ObjectRefs"):
            ftray.get([1], progress=True)
    assert lines == []
    with shown() as lines:
        assert ftray.get([nap.remote(4) for _ in range(4)], progress=True) == [4] * 4
    assert [line.split()[2] for line in lines] == ["0/4", "2/4", "4/4"]
    assert lines[1].endswith(" left)") and lines[2].endswith("0:16 elapsed)")
    with shown() as lines, pytest.raises(ftray.exceptions.GetTimeoutError):
        ftray.get([ftray.put(1), nap.remote(3)], timeout=2, progress=True)
    assert lines[-1] == "(ftray) get: 1/2 (50%, 0:02 elapsed)"


@pytest.mark.parametrize("is_nested", [False, True])
@simulated(nodes=1, cpus=2)
def test_references_that_wait_for_other_tasks_show_the_stages(cluster, is_nested):
    @ftray.remote
    def total(*parts):
        return sum(parts or ftray.get([nap.remote(1) for _ in range(30)]))

    with shown() as lines:
        ref = total.remote() if is_nested else total.remote(*[nap.remote(1) for _ in range(30)])
        assert ftray.get(ref, progress=True) == 30
    assert re.fullmatch(r".*get: 0/1 .*; nap (18|20|22)/30 \([12].\d/s, 0:0\d left\); total 0/1", lines[-2]), lines
    assert lines[-1].endswith("elapsed)")


@simulated(nodes=1, cpus=1)
def test_a_wait_loop_has_one_count(cluster):
    with shown() as lines:
        rest = [nap.remote(0.3, fail=number < 2) for number in range(8)]
        while rest:
            _, rest = ftray.wait(rest, progress=True)
    assert len(lines) == 2 and lines[1].startswith("(ftray) wait: 8/8 (100%, 2 failed, ")
