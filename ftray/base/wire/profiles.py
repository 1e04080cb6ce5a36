"""The limits of a profile, which clients and raylets both check.

Role: pure data.
"""

from __future__ import annotations

DURATION_S = 5
DURATION_MAX_S = 60
RATE_MAX_HZ = 100
PROCESSES_MAX = 128
"""In one profile, on all nodes together."""
FINISH_S = 20.0
"""How much longer than its duration a profile may take."""
