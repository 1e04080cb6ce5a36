"""The state of sessions without a holder's lock, which earlier versions started and may still run.

Role: shell. The evidence is the recorded pid, and whether a process listens on the session's socket, which other
containers can see too. A session on a share may be alive on another machine, so it is left alone.
"""

from __future__ import annotations

import json
import os
import socket

from ftray.session.dir_lock import State, is_local, lives


def state_of(session_dir: str) -> State:
    """As `claims.state_of`, for a folder that never had a holder."""
    try:
        with open(os.path.join(session_dir, "node.json"), encoding="utf-8") as file:
            process = json.load(file)
    except FileNotFoundError:  # ended, or starting: then the pid in its name is alive
        digits = os.path.basename(session_dir).rpartition("_")[2].partition(".")[0]
        process = {"pid": int(digits) if digits.isdecimal() else 0}
    except (OSError, ValueError):
        process = {}
    if isinstance(process, dict) and lives(process):
        return State.HERE
    if _is_served(os.path.join(session_dir, "sockets", "raylet.sock")):
        return State.ELSEWHERE
    ended = not os.path.lexists(os.path.join(session_dir, "token"))
    return State.OVER if ended or is_local(session_dir) else State.ELSEWHERE


def _is_served(path: str) -> bool:
    """Whether a process listens there; True if unknown."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except (ConnectionRefusedError, FileNotFoundError):
            return False
        except OSError:  # e.g. a full accept queue
            pass
        return True
