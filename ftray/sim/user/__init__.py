"""A user's own program on the simulated cluster: `ftray sim run program.py`, `ftray.sim.run` and the `ftray_sim`
fixture.

The calling process draws faults (`chaos/aiming.py`), judges runs and shrinks failures (`search.py`). It never runs user
code. Each run is forked from an interpreter with a fixed hash seed (`interpreters.py`), and `inside/` runs there.
"""
