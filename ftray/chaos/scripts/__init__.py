"""Runs a user's program under faults.

Role: shell. `engine` runs it without faults and then with them, and asks `verdicts`. `driver` starts one run through
`launcher`. `tripwires` watch the calls inside workers, `aiming` chooses which to hit, and `hangs` describes a run that
does not end.
"""
