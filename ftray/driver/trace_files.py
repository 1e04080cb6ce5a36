"""Writes the two files of `ftray.init(trace=True)`: an event log, and a trace for Perfetto and Chrome.

Role: shell, in the driver. Lines are written on arrival. When the session ends they are sorted and converted to the
trace.
"""

from __future__ import annotations

import json
import os
import threading
from typing import Any

from ftray.base.private_files import make_private_folder, private_opener

EVENTS = "events.jsonl"
TRACE = "trace.json"
EVENTS_MAX = 2_000_000
"""Further events are dropped, and the log's last line reports that."""


class TraceFiles:
    """Writes the event log and the trace. Raises OSError if the directory cannot be created or written."""

    def __init__(self, folder: str) -> None:
        make_private_folder(folder)
        self.folder = folder
        self._path = os.path.join(folder, EVENTS)
        self._file = open(self._path, "wb", buffering=0, opener=private_opener)  # readable while the program runs
        self._lock = threading.Lock()
        self._count = 0

    def write(self, lines: bytes) -> None:
        """Appends events. Thread-safe."""
        with self._lock:
            if not self._file.closed and self._count < EVENTS_MAX:
                self._count += lines.count(b"\n")
                self._file.write(lines)

    def close(self) -> None:
        """Sorts the log and writes the trace."""
        with self._lock:
            if self._file.closed:
                return
            self._file.close()
            with open(self._path, "rb") as file:
                lines = sorted(file)  # each line starts with its time
            if self._count >= EVENTS_MAX:
                lines.append(b'{"event":"no_more","why":"the log has %d events"}\n' % self._count)
            with open(self._path, "wb") as file:
                file.writelines(lines)
        with open(os.path.join(self.folder, TRACE), "w", opener=private_opener) as file:
            json.dump({"traceEvents": trace_events([json.loads(line) for line in lines])}, file)


def trace_events(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Converts events to Perfetto's format. Nodes become processes, and processes become threads."""
    made: list[dict[str, Any]] = []
    nodes: dict[str, int] = {}
    threads: set[tuple[int, int]] = set()
    for event in events:
        if "time" not in event:
            continue
        name = event["node"]
        pid = event["pid"]
        if name not in nodes:
            nodes[name] = len(nodes) + 1
            made.append({"ph": "M", "name": "process_name", "pid": nodes[name], "args": {"name": f"node {name}"}})
        node = nodes[name]
        if (node, pid) not in threads:
            threads.add((node, pid))
            thread = f"{event['process']} {pid}"
            made.append({"ph": "M", "name": "thread_name", "pid": node, "tid": pid, "args": {"name": thread}})
        at = float(event["time"]) * 1e6
        facts = {key: value for key, value in event.items() if key not in ("time", "event", "node", "process", "pid")}
        common = {"pid": node, "tid": pid, "args": facts}
        if event["event"] == "task_ran":
            length = event["seconds"] * 1e6
            made.append({"ph": "X", "name": event["task"], "cat": "task", "ts": at - length, "dur": length, **common})
        else:
            made.append({"ph": "i", "s": "t", "name": event["event"], "cat": "event", "ts": at, **common})
    return made
