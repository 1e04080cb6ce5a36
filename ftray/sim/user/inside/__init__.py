"""One run of a user's program, in a forked process that the simulated kernel has taken over. `run.py` assembles it.

These modules adapt the standard library, so they use its private names. None of their changes is ever undone.
"""
