"""Races between a thread of the program and the runtime's loop, with a thread switch at most lock acquisitions."""

from __future__ import annotations

import threading
from contextlib import suppress

import pytest
import trio
from support.simulation import simulated

import ftray
from ftray.exceptions import ActorDiedError
from ftray.util import prefetch


@simulated(nodes=1, seeds=range(3), preemption=0.8)
def test_a_prefetch_that_fails_while_it_starts(cluster):
    failed = ftray.remote(lambda: 1 / 0).remote()
    ftray.wait([failed])
    refs = [failed, *(ftray.put(number) for number in range(200))]
    assert isinstance(prefetch(refs).exception(), ZeroDivisionError)


@simulated(nodes=0, driver_cpus=1, preemption=0.8)
def test_a_call_into_a_trio_run_that_is_ending_runs_or_is_refused(cluster):
    """The simulator must keep trio's guarantee, on which the runtime's background loops rely."""

    def call_until_refused(token, outcomes):
        try:
            while True:
                token.run_sync_soon(int)
        except Exception as error:
            outcomes.append(type(error))

    async def main(outcomes):
        thread = threading.Thread(target=call_until_refused, args=(trio.lowlevel.current_trio_token(), outcomes))
        thread.start()
        await trio.lowlevel.checkpoint()
        return thread

    outcomes = []
    for _ in range(100):
        trio.run(main, outcomes).join()
    assert set(outcomes) == {trio.RunFinishedError}


@pytest.mark.parametrize("streams", [False, True])
@simulated(nodes=2, preemption=0.5)
def test_a_reference_that_a_call_returns_while_its_actor_exits_is_readable(cluster, streams):
    @ftray.remote(max_concurrency=2)
    class Leaver:
        def box(self):
            return [ftray.put("kept")]

        def boxes(self):
            yield self.box()

        def leave(self):
            ftray.exit_actor()

    for _ in range(40):
        actor = Leaver.remote()
        ftray.get(actor.__ray_ready__.remote())
        call = actor.boxes.remote() if streams else actor.box.remote()
        actor.leave.remote()
        with suppress(ActorDiedError):
            assert ftray.get(ftray.get(next(call) if streams else call)) == ["kept"]
