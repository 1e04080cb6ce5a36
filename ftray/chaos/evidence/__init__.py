"""Observes what a user's program does, for `ftray chaos run` and `ftray sim run` alike.

Role: shell, inside the program's processes. `observing` subscribes to the runtime's events, `recorder` turns them into
the facts of `verdicts/facts.py`, `variables` finds state that changes, and `own_code` tells the user's code from
the rest. `repeats` reports the digests of results and states, and `restarting` prepares a restarted driver.
"""
