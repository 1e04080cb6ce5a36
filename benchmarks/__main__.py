"""`python -m benchmarks`, which `make bench` runs."""

from __future__ import annotations

import signal
import sys

from benchmarks.command import main

signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `--list | head` then ends without a traceback.
sys.exit(main(sys.argv[1:]))
