"""Detaches a node from its launcher's terminal, while staying in the launcher's session.

Role: shell, at the start of a node process. The node has its own process group, so Ctrl-C does not reach it. Without a
terminal, its workers can neither affect the driver's terminal nor be stopped by it.

Rejected: a new session, which does all of this. The kernel divides a busy CPU between sessions first (autogroups), so
driver and workers, which alternate, would each also wait for other programs. With ten of those, a task's round trip
took 1.5 ms instead of 0.1.
"""

from __future__ import annotations

import fcntl
import os
import termios
from contextlib import suppress


def leave_terminal() -> None:
    """Gives up the controlling terminal, if any, for this process and its children. A session leader keeps it, since
    other processes would get a hangup."""
    if os.getsid(0) != os.getpid():
        with suppress(OSError), open("/dev/tty", "r+b", buffering=0) as terminal:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)
