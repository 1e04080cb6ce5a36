"""The real-time signals that ftray sends to a worker or driver.

Role: shell.
"""

from __future__ import annotations

import signal

_FIRST: int = getattr(signal, "SIGRTMIN", signal.NSIG)
"""A system without real-time signals gets numbers that it refuses. Only clients run there, and they send none."""
CANCEL_SIGNAL = _FIRST + 8
"""Interrupts the task in the main thread."""
STACK_SIGNAL = _FIRST + 9
"""From the raylet: the worker appends its stacks to a memory file."""
STACK_FILE = "ftray-stack"
"""The name of that file, and its first bytes."""
PTRACE_SCOPE = "/proc/sys/kernel/yama/ptrace_scope"
"""With 1 in this file, only an ancestor may read a process's stack from outside, unless it names another."""
RETRY_SIGNAL = _FIRST + 10
"""Runs the signal handlers that were deferred, and errands for the main thread."""
EXIT_SIGNAL = _FIRST + 11
"""Makes a busy main thread exit."""
