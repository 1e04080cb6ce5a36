"""What the user is told when the time limit of a worker's exit has cut it off.

Role: logic.
"""

from __future__ import annotations

CUT_OFF = (
    "a worker was killed because its atexit functions or finalisers took too long, so what they save may be "
    "incomplete: save it in a task or an actor's method, and wait for that with ftray.get"
)
CUT_OFF_CODE = 75
"""The exit code with which a driver's private node reports this. The driver's link has closed by then."""
