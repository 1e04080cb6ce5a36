"""A seed's run does not depend on what the process that starts it has done before."""

from __future__ import annotations

from support.processes import run_driver


def test_a_seed_gives_the_same_run_after_a_real_session():
    run_driver("""
    from chaos.programs import Shape
    from property_tests.searches.cluster.runner import simulate
    from property_tests.searches.cluster.scenario import Fault

    def lose_a_node(world):
        ref = ftray.remote(resources={"remote": 1})(lambda: bytes(200_000)).remote()
        ftray.wait([ref], fetch_local=False)
        world.inject(Fault("kill_node"))
        ftray.get(ref)

    before = simulate(lose_a_node, seed=0, shape=Shape(nodes=2))
    ftray.init(num_cpus=1)
    ftray.shutdown()
    after = simulate(lose_a_node, seed=0, shape=Shape(nodes=2))
    assert before.ok and (after.trace, after.log) == (before.trace, before.log), before.message
    """).close()
