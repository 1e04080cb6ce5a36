"""A command whose sender's session expires while it is unknown whether the command has taken effect."""

from __future__ import annotations

from support.gcs.gcs_world import CLIENT, JOB, Events, gcs_world, raylet

from ftray.gcs.state import commands as c
from ftray.gcs.state.requests import Request


def test_the_export_of_a_function_is_sent_again_under_a_new_id(tmp_path, monkeypatch):
    """Nobody else would export the function again, so its workers would wait for ever."""
    with gcs_world(tmp_path, monkeypatch) as world:
        client = world.client()
        raylet(world, Events())
        assert world.add_job(client).ok
        results = []
        client.command(c.JobKvPut(JOB, "functions", b"key", b"code"), results.append)
        client.reactor.flush_dirty()
        world.restart()
        forget = c.encode_command(c.ForgetClients([CLIENT]))
        world.replica.propose(Request(b"", 0, forget), lambda result: None)
        world.replica.flush()
        world.settle(1_000)
        assert [result.ok for result in results] == [True]
        assert client.client_id != CLIENT
        assert world.replica.state.kv_get("functions", b"key") is not None
