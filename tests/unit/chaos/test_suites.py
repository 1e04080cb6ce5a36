"""Suites of the chaos harness: what they may say, and the schedules that come of them (ftray/chaos/suite.py)."""

from __future__ import annotations

import random

import pytest

from ftray.base.user_input.files import UserFileError
from ftray.chaos import suites
from ftray.chaos.faults import ACTIONS, REAL
from ftray.chaos.nemeses import NEMESES
from ftray.chaos.suite import plan, read, stretched
from ftray.chaos.workloads import WORKLOADS

TEXT = """\
duration_s = 10
[cluster]
nodes = 2
[workload]
name = "Words"
[[fault]]
kind = "KILL"
target = "Worker"
every_s = 2
"""


def test_all_suites_of_the_package_are_right() -> None:
    assert "workers" in suites.names()
    hit = set()
    for name in suites.names():
        suite = suites.read_named(name)
        assert suite.about.endswith(".") and suite.fault, name
        hit |= {fault.fault_kind for fault in suite.fault}
    assert hit == set(REAL.values()), "each fault has a suite"


def test_all_faults_can_be_made_and_all_workloads_are_there() -> None:
    assert NEMESES.keys() == set(ACTIONS)
    for offered in WORKLOADS.values():
        assert __import__(offered.module, fromlist=["make"]).make


def test_names_may_be_written_in_any_letter_case() -> None:
    suite = read(TEXT.encode())
    assert suite.workload.name == "words"
    assert (suite.fault[0].kind, suite.fault[0].target) == ("kill", "worker")


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ('"KILL"', '"kil"', "fault[0].kind: there is no kind 'kil'; did you mean 'kill'?"),
        ('"Worker"', '"wroker"', "did you mean 'worker'?"),
        ('target = "Worker"\n', "", "needs a target: worker, actor"),
        ('"Words"', '"word"', "did you mean 'words'?"),
        ('"Words"', '"registry"', "has no tasks"),
        ('"Worker"', '"driver"', "set drivers to 2 or more"),
        ("nodes = 2", "nodes = 0", "cluster.nodes: 0 is not in the range 1 to 100"),
        ("nodes = 2", "config = {heartbeat_timout_ms = 5}", "did you mean 'heartbeat_timeout_ms'?"),
        ("nodes = 2", "config = {heartbeat_timeout_ms = -5}", "must be at least 0"),
        ("[[fault]]", "[fault]", "write [[fault]]"),
        ("duration_s = 10", "duration_s = 1e9", "1,000,000,000 is not in the range 0.1 to 604,800"),
        ("nodes = 2", "heads = 2", "use 1, 3, 5 or 7"),
        ("every_s = 2", "every_s = 0", "0 is not in the range"),
        ("every_s = 2", "every_s = nan", "nan is not in the range"),
        ("every_s = 2", "every_s = 2\nat_s = [1]", "not both"),
        ("every_s = 2", "at_s = [1, 11]", "11 s is not within the 10 s"),
        ("every_s = 2", "every_s = 2\nhits_min = 6", "6 hits are required, but 5 are planned"),
        ("duration_s = 10", "duration_s = inf", "inf is not in the range"),
        ("duration_s = 10", "duration = 10", "did you mean 'duration_s'?"),
        ('name = "Words"', 'name = "words"\nscript = "a.py"', "a name or a script"),
        ("[workload]", "[cluster.resources]\ndisk = -1\n[workload]", "disk"),
        ("[workload]", "[cluster.resources]\nCPU = 1\n[workload]", "of their own: cpus"),
        ('name = "Words"', 'check = "a.py"', "check applies only to a script"),
        ('name = "Words"', 'name = "words"\nsize_mb = 5', "support a size: sort"),
        (TEXT[TEXT.index("nodes") :], 'heads = 1\n[[fault]]\nkind = "erase"', "a single head has no followers"),
    ],
)
def test_what_is_wrong_or_impossible_is_said(old: str, new: str, words: str) -> None:
    assert old in TEXT
    with pytest.raises(UserFileError) as caught:
        read(TEXT.replace(old, new, 1).encode())
    assert words in str(caught.value)


def test_a_seed_decides_the_schedule_and_faults_are_spread_over_it() -> None:
    suite = read(TEXT.encode())
    first = plan(suite, random.Random(1))
    assert first == plan(suite, random.Random(1)) != plan(suite, random.Random(2))
    for seed in range(50):
        times = [fault.delay_ms for _, fault in plan(suite, random.Random(seed))]
        assert len(times) == 5 and times == sorted(times)
        assert all(index * 2000 <= at <= (index + 1) * 2000 for index, at in enumerate(times))


def test_given_times_are_kept_and_only_what_lasts_has_a_duration() -> None:
    text = TEXT.replace("every_s = 2", "at_s = [9, 1]\nfor_s = 3") + '[[fault]]\nkind = "freeze"\ntarget = "node"\n'
    faults = plan(read(text.encode()), random.Random(0))
    planned = [(line, fault.kind.action, fault.duration_ms) for line, fault in faults]
    assert planned == [(0, "kill", 0), (1, "freeze", 500), (0, "kill", 0)]
    assert [fault.delay_ms for line, fault in faults if line == 0] == [1000, 9000]


def test_a_script_is_its_own_workload() -> None:
    suite = read(TEXT.replace('name = "Words"', 'script = "a.py"\narguments = ["-x"]').encode())
    assert (suite.workload.name, suite.workload.arguments) == ("script", ["-x"])


def test_a_suite_of_the_wrong_kind_is_refused() -> None:
    with pytest.raises(UserFileError, match="fault"):
        read(b'fault = "kill"')


def test_another_duration_moves_given_times_and_keeps_paces() -> None:
    suite = read(b'fault = [{kind = "power", at_s = [5, 10]}, {kind = "drain", every_s = 1}]')
    assert [(each.at_s, each.every_s) for each in stretched(suite, 3).fault] == [([1.5, 3], None), ([], 1)]


def test_faults_that_last_longer_than_their_distance_are_refused() -> None:
    with pytest.raises(UserFileError, match=r"every_s: .*can't last 5 s"):
        read(b'[[fault]]\nkind = "freeze"\ntarget = "node"\nevery_s = 1\nfor_s = 5\n')


def test_only_workloads_that_say_who_owns_have_owners_to_kill() -> None:
    fault = b'fault = [{kind = "kill", target = "owner"}]\n'
    assert read(fault + b'workload.name = "owners"').fault[0].target == "owner"
    with pytest.raises(UserFileError, match="trace owners"):
        read(fault + b'workload.name = "tree"')


@pytest.mark.parametrize("data", [b"", b"# all is commented out\r\n"])
def test_an_empty_suite_does_not_pass_for_one_that_held(data: bytes) -> None:
    with pytest.raises(UserFileError, match="empty"):
        read(data)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[cluster]\nnodes = " + "9" * 5000, "invalid TOML"),
        ("duration_s = 0x" + "f" * 400, "too many digits"),
        ("[cluster]\nnodes = " + "9" * 99, "not in the range"),
        ("a." * 100_000 + "a = 1", "more than 100 parts"),
        ("#" * (1 << 20) + "\n", "at most 1 MiB"),
        ("duration_s = 1000\n" + '[[fault]]\nkind = "drain"\nevery_s = 0.01\n' * 11, "faults in total"),
        ('[workload]\nscript = "a.py"\nignore = ["("]', "not a regular expression"),
    ],
    ids=lambda value: value[:20],
)
def test_a_suite_beyond_the_limits_is_refused(text: str, reason: str) -> None:
    with pytest.raises(UserFileError, match=reason):
        read(text.encode())
