"""Runs a user's program under faults.

Role: shell. `engine` runs it without faults and then with them, and asks `verdicts`. `driver` starts one run through
`launcher`. `triggers` watches the calls inside workers and holds one for its fault, which `../aiming.py` has
chosen. `hangs` describes a run that does not end.
"""
