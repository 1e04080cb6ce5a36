"""A call that crashes a restartable actor fails alone."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError, ActorUnavailableError, TaskCancelledError


def note(path, item):
    with path.open("a") as file:
        file.write(f"{item}\n")


def starts(path):
    return [int(line) for line in path.read_text().split()] if path.exists() else []


class Parser:
    def __init__(self, log, bad):
        self.log = log
        self.bad = bad

    def parse(self, item, seconds=0.0):
        note(self.log, item)
        if seconds:
            time.sleep(seconds)
        if item in self.bad:
            system.exit_now(1)
        return item

    def stream(self, item):
        yield item
        yield self.parse(item)


class AsyncParser(Parser):
    async def parse(self, item, seconds=0.0):
        note(self.log, item)
        await asyncio.sleep(seconds)
        if item in self.bad:
            system.exit_now(1)
        return item


def start(cls, log, bad, **options):
    return ftray.remote(cls).options(**{"max_restarts": -1, "max_task_retries": 1, **options}).remote(log, bad)


def failed_among(refs):
    failed = []
    for item, ref in refs.items():
        try:
            assert ftray.get(ref, timeout=60) == item
        except ActorUnavailableError:
            failed.append(item)
    return failed


@pytest.mark.parametrize(
    ("cls", "options", "seconds"),
    [
        (Parser, {}, 0),
        (Parser, {"max_restarts": 6}, 0.01),
        (Parser, {"durable": True}, 0),
        (Parser, {"max_concurrency": 4}, 0.01),
        (AsyncParser, {}, 0.01),
        (AsyncParser, {"max_task_retries": 3}, 0.01),
    ],
)
@simulated()
def test_only_the_bad_calls_fail_and_none_starts_too_often(cluster, tmp_path, cls, options, seconds):
    parser = start(cls, tmp_path / "log", (5, 6, 15), **options)
    assert failed_among({item: parser.parse.remote(item, seconds) for item in range(22)}) == [5, 6, 15]
    counts = Counter(starts(tmp_path / "log"))
    assert max(counts.values()) == counts[5] == counts[15] == 1 + options.get("max_task_retries", 1)


@pytest.mark.parametrize("concurrency", [1, 3])
@simulated(cpus=3)
def test_the_calls_of_other_callers_survive_in_their_order(cluster, tmp_path, concurrency):
    parser = start(Parser, tmp_path / "log", (5, 212), max_concurrency=concurrency)

    @ftray.remote
    def feed(parser, first):
        refs = {}
        for item in range(first, first + 20):
            refs[item] = parser.parse.remote(item, 0.02)
            time.sleep(0.02)
        return failed_among(refs)

    assert ftray.get([feed.remote(parser, first) for first in (0, 100, 200)]) == [[5], [], [212]]
    if concurrency == 1:
        last_starts = list(dict.fromkeys(reversed(starts(tmp_path / "log"))))[::-1]
        assert sorted(last_starts, key=lambda item: item // 100) == sorted(last_starts)


@pytest.mark.parametrize("options", [{}, {"max_concurrency": 2}, {"durable": True}, {"num_cpus": 1}])
@simulated()
def test_a_call_that_had_not_started_keeps_its_retry(cluster, tmp_path, options):
    class Flaky(Parser):
        def parse(self, item):
            bad = () if item in starts(self.log) else self.bad
            return Parser(self.log, bad).parse(item, 0.01)

    parser = start(Flaky, tmp_path / "log", (5, 15, 25), **options)
    assert failed_among({item: parser.parse.remote(item) for item in range(30)}) == []
    assert [starts(tmp_path / "log").count(item) for item in (5, 15, 25)] == [2, 2, 2]


@simulated()
def test_the_generators_around_a_bad_one_yield_all_their_items(cluster, tmp_path):
    parser = start(Parser, tmp_path / "log", (3,))
    streams = [parser.stream.remote(item) for item in range(8)]
    assert failed_among({item: list(stream)[-1] for item, stream in enumerate(streams)}) == [3]


@simulated()
def test_a_call_without_retries_starts_at_most_once(cluster, tmp_path):
    parser = start(Parser, tmp_path / "log", (3,), max_task_retries=0)
    assert 3 in failed_among({item: parser.parse.remote(item) for item in range(8)})
    assert max(Counter(starts(tmp_path / "log")).values()) == 1


@simulated()
def test_retries_that_wait_for_each_other_end(cluster):
    @ftray.remote(max_restarts=1, max_task_retries=1)
    class Meeting:
        def __init__(self):
            self.barrier = asyncio.Barrier(20)

        async def join(self, item):
            await self.barrier.wait()
            if not ftray.get_runtime_context().was_current_actor_reconstructed:
                system.exit_now(1)
            return item

    meeting = Meeting.remote()
    assert ftray.get([meeting.join.remote(item) for item in range(20)], timeout=15) == list(range(20))


@simulated()
def test_a_call_that_is_held_behind_a_retry_can_be_cancelled(cluster, tmp_path):
    parser = start(Parser, tmp_path / "log", (0,))
    bad = parser.parse.remote(0, 3)
    wait_until(lambda: starts(tmp_path / "log") == [0, 0], 10, "the retry starts")
    held = parser.parse.remote(1)
    ftray.wait([held], timeout=0.1)
    ftray.cancel(held)
    with pytest.raises(TaskCancelledError):
        ftray.get(held, timeout=1)
    assert failed_among({0: bad}) == [0]
    assert starts(tmp_path / "log") == [0, 0]


@simulated(nodes=1)
def test_only_the_error_of_a_crash_advises_restarts(cluster):
    @ftray.remote(num_cpus=0)
    class Actor:
        def run(self, function=int):
            function()

    def error_after(end):
        actor = Actor.remote()
        ftray.get(actor.run.remote())
        end(actor)
        with pytest.raises(ActorDiedError) as raised:
            ftray.get(actor.run.remote())
        return str(raised.value)

    assert error_after(ftray.kill).endswith("killed by ftray.kill. The actor is dead, and is not restarted.")
    assert "is not restarted" in error_after(lambda actor: actor.run.remote(ftray.exit_actor))
    assert "max_restarts" in error_after(lambda actor: actor.run.remote(lambda: system.exit_now(1)))


@pytest.mark.parametrize("cls", [Parser, AsyncParser])
@pytest.mark.parametrize(("budget", "fails"), [(2, False), (0, True)])
def test_lost_nodes_have_a_budget_of_their_own(tmp_path, cls, budget, fails):
    @simulated(nodes=1, settings={"task_node_retries": budget})
    def run(cluster):
        parser = start(cls, tmp_path / "log", (), num_cpus=1)
        refs = {item: parser.parse.remote(item, 1.0) for item in range(3)}
        at_once = 3 if cls is AsyncParser else 1
        for loss in (1, 2):
            wait_until(lambda: starts(tmp_path / "log").count(0) == loss, 30, "the calls run")  # noqa: B023
            time.sleep(0.5)
            assert not budget or len(starts(tmp_path / "log")) == loss * at_once
            cluster.kill_node(cluster.nodes[0])
            cluster.add_node()
        assert (0 in failed_among(refs)) is fails

    run()
