"""What people write and save: histories, schedules of faults, chaos suites, specifications, patterns of files."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from pathlib import PurePosixPath
from random import Random

from ftray.base.user_input.files import Document, UserFileError, text_of
from ftray.chaos import SHIPPED, suite
from ftray.chaos.checkers.exactly_once import check_counter
from ftray.chaos.checkers.history import History, HistoryError, Operation
from ftray.chaos.checkers.linearizability import check
from ftray.chaos.checkers.models import CasRegister, KeyValue, Model, SetOfValues
from ftray.driver.ignoring import Rules, left_out, lines_of
from ftray.raylet.session.spec import SpecError, parse_spec
from property_tests.searches.heads import schedules as s
from property_tests.searches.heads.faults import Fault


def refusal(call: Callable[[], object], *kinds: type[Exception]) -> Exception | None:
    """The error with which a call says no; None if it does not. It must have words."""
    try:
        call()
    except kinds as error:
        if not str(error):
            raise AssertionError("it does not say why") from error
        return error
    return None


def histories(data: bytes) -> None:
    """A history is refused, or comes back as it was; and then there is a verdict, or a reason for none."""
    if refusal(lambda: _history(data), HistoryError, UserFileError):
        return
    history = _history(data)
    assert History.from_lines(history.to_lines()) == history
    for model in (CasRegister(), KeyValue(), SetOfValues()):
        refusal(partial(_verdict, history, model), HistoryError)
    refusal(lambda: str(check_counter(history)), HistoryError)


def _verdict(history: History, model: Model) -> str:
    return str(check(history, model, steps_max=300))


def _history(data: bytes) -> History:
    return History.from_lines(text_of(data).split("\n"))


def histories_seeds() -> list[bytes]:
    cas = [
        Operation("a", 0, 2, "write", (1,)), Operation("b", 1, 3, "read", (), 1),
        Operation("a", 4, None, "cas", (1, 2)), Operation("b", 5, 6, "read", (), 2),
        Operation(7, 5, 6, "read", (), None, True),
    ]  # fmt: skip
    counted = [Operation("a", 0, 2, "increment", ("a", 1, 1), 1), Operation("b", 3, 4, "read", (), 1)]
    kept = [Operation("a", 0, 2, "put", ("x", 1), False), Operation("b", 3, 4, "get", ("x",), 1)]
    return ["".join(History(each).to_lines()).encode() for each in (cas, counted, kept)]


def schedules(data: bytes) -> None:
    """A schedule is refused, or comes back as it was."""
    cluster = s.Cluster(3, 12, 6000.0)
    if refusal(lambda: s.faults_of(Document(data), cluster), UserFileError) is None:
        faults = s.faults_of(Document(data), cluster)
        assert s.faults_of(Document(s.encode(faults)), cluster) == faults


def schedules_seeds() -> list[bytes]:
    faults = [Fault(0, 1.5, "kill", -1, 0, 10.0, 0.5, True), Fault(1, 20.0, "cut_client", 3, 1, 1e2, 1.0, False)]
    plain = s.encode(faults, "how")
    return [plain, plain.decode().encode("utf-16"), s.encode([])]


def suites(data: bytes) -> None:
    """A suite is refused, or can be planned."""
    if refusal(lambda: suite.read(data), UserFileError) is None:
        read = suite.read(data)
        assert suite.checked(read) == read
        suite.plan(read, Random(0))


def suites_seeds() -> list[bytes]:
    folder = SHIPPED / "suites"
    ours = [file.read_bytes() for file in sorted(folder.glob("*.toml"))]
    return [*ours, ours[0].decode().encode("utf-16"), b'[workload]\nscript = "a.py"\narguments = ["x"]\n']


def specifications(data: bytes) -> None:
    """A specification is refused, or is one."""
    error = refusal(lambda: parse_spec(data), SpecError)
    assert error is None or isinstance(error, SpecError)


def specifications_seeds() -> list[bytes]:
    return [
        b'{"head": true, "num_cpus": 2, "resources": {"disk": 1}, "labels": {"a": "b"}, "config": {"x": [1]}}',
        b'{"head": false, "address": "h:1,tcp:g:2"}', b'{\n "heads": ["tcp:a:1"], "head_endpoint": "tcp:a:1",}',
    ]  # fmt: skip


PATHS = ["a", "a/b.py", "a/b", "a/b/c-d.log", "[x]", "ü", "src/a/a.txt"]


def patterns(data: bytes) -> None:
    """Whatever the patterns are, there is a verdict on each path, and no warning."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        rules = [Rules("", lines_of(data)), Rules("a/", lines_of(data))]
    for path in PATHS:
        for above in (PurePosixPath(path), *PurePosixPath(path).parents):
            assert left_out(rules, str(above), str(above) != path) in (True, False)


def patterns_seeds() -> list[bytes]:
    return [b"*.log\n!/a/b/\n# x\n/src/**/a.*\n[!a-c]*\\ \n", b"**/[[:alpha:]]?\n\\#\n**\n", "ü*\n".encode("utf-16")]
