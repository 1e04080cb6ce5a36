"""`python -m benchmarks.child REQUEST`: measures one row on one system, for `runner.py`.

Role: shell, standard library only. The measurement runs in a fork. Nothing that it starts outlives this process, which
stops when its standard input closes (`processes.py`).
"""

from __future__ import annotations

import sys

from benchmarks.processes import keep
from benchmarks.protocol import Recorder, Request, load


def measure(request: Request) -> None:
    load(request.driver)(request, Recorder(request))


if __name__ == "__main__":
    sys.exit(keep(lambda: measure(Request.decode(sys.argv[1]))))
