"""Runs py-spy on some processes for a raylet, and reduces its output.

Role: shell; a script that imports only the standard library. Its argument is a JSON request, and it prints a JSON list
with a result for each target. It ends when its stdin does, and the kernel then kills each py-spy. So none outlives its
query or its node, and the raylet never parses a large profile.

Rule: py-spy only reads memory (`--nonblocking`). It never stops a process, so its death cannot leave one stopped.

Rejected: native frames (py-spy has to stop the process for them); py-spy's raw format (names may contain its
separators); its SVG (it has a script, and cannot be merged).
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import resource
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from typing import IO, Any

PR_SET_PDEATHSIG = 1
POLL_S = 0.02
OUTPUT_BYTES_MAX = 64 << 20
STACKS_MAX = 20_000
"""The most stacks for all targets together. The rarest are dropped."""
THREADS_MAX = 200
DEPTH_MAX = 200
NAME_CHARS_MAX = 300
_THREAD = re.compile(r'(?:Process (\d+) )?Thread \S+ "(.*)"', re.DOTALL)


def find_py_spy(folders: list[str]) -> str | None:
    return shutil.which("py-spy", path=os.pathsep.join([*folders, os.environ.get("PATH", "")]))


def explain(output: str, code: int, ptrace_scope: str) -> str:
    """Why py-spy has failed, and what to do."""
    lower = output.lower()
    if "permission denied" in lower or "operation not permitted" in lower:
        cause = "it belongs to another user, or a container forbids that"
        if ptrace_scope in ("1", "2", "3"):
            cause = f"kernel.yama.ptrace_scope is {ptrace_scope}"
        remedy = "give the node CAP_SYS_PTRACE (docker run --cap-add SYS_PTRACE)"
        if ptrace_scope == "3":
            remedy = "only a reboot with a lower value allows it"
        elif ptrace_scope in ("1", "2"):
            remedy += ", or run `sysctl kernel.yama.ptrace_scope=0`"
        return f"py-spy may not read the process's memory: {cause}; {remedy}"
    if "unsupported version" in lower or "python version" in lower or "find a python interpreter" in lower:
        return "py-spy does not know the process's version or build of Python: run `pip install -U py-spy` on its node"
    if "no such file" in lower or "no such process" in lower or "process is running" in lower:
        return "the process has ended"
    if code == -signal.SIGXFSZ or "file too large" in lower:
        return f"the profile is larger than {OUTPUT_BYTES_MAX >> 20} MiB: choose a shorter duration"
    if code == -signal.SIGKILL:
        return "py-spy did not finish in time: the machine may be overloaded; try again"
    lines = output.partition("Stack backtrace")[0].split()
    return f"py-spy failed with status {code}: {' '.join(lines)[-300:]}"


def _frame(name: str, file: str, line: int | None) -> tuple[str, str, int]:
    return name[:NAME_CHARS_MAX], file[-NAME_CHARS_MAX:], line or 0


def _shortened(frames: list[Any]) -> list[Any]:
    """Keeps both ends of a deep stack."""
    half = DEPTH_MAX // 2
    return frames if len(frames) <= DEPTH_MAX else [*frames[:half], ("(more frames)", "", 0), *frames[-half:]]


def reduce_dump(threads: list[dict[str, Any]]) -> dict[str, Any]:
    """`threads` of `[name, frames]`, the main one first. Frames are `[function, file, line]`, innermost first."""
    threads = sorted(threads, key=lambda each: each["thread_name"] != "MainThread")[:THREADS_MAX]
    return {
        "threads": [
            (
                (each["thread_name"] or str(each["thread_id"]))[:NAME_CHARS_MAX],
                _shortened([_frame(x["name"], x["filename"], x["line"]) for x in each["frames"]]),
            )
            for each in threads
        ]
    }


def reduce_profile(speedscope: dict[str, Any], pid: int, stacks_max: int) -> dict[str, Any]:
    """`frames`, and `stacks` of `[pid, thread, frame numbers, samples]`, innermost frame first."""
    known = speedscope["shared"]["frames"]
    counts: Counter[tuple[int, str, tuple[int, ...]]] = Counter()
    for profile in speedscope["profiles"]:
        match = _THREAD.fullmatch(profile["name"])
        thread = (int(match[1] or pid), match[2][:NAME_CHARS_MAX]) if match else (pid, "")
        counts.update((*thread, tuple(sample)) for sample in profile["samples"])
    numbers: dict[tuple[str, str, int], int] = {}
    stacks = []
    for (process, name, sample), count in counts.most_common(stacks_max):
        # A frame without a file is py-spy's label for a process, and has its command line.
        frames = [_frame(x["name"], x["file"], x["line"]) for x in map(known.__getitem__, sample) if x["file"]]
        stacks.append((process, name, [numbers.setdefault(x, len(numbers)) for x in _shortened(frames)[::-1]], count))
    return {"frames": list(numbers), "stacks": stacks, "dropped": counts.total() - sum(each[3] for each in stacks)}


class _Run:
    """One py-spy."""

    def __init__(self, program: str, request: dict[str, Any], target: dict[str, Any]) -> None:
        self._request = request
        self._pid = target["pid"]
        self._output = tempfile.TemporaryFile()
        self._errors = tempfile.TemporaryFile()
        words = ["--pid", str(self._pid), "--nonblocking", "--full-filenames"]
        stdout: IO[bytes] = self._errors
        if request["duration_s"]:
            words = ["record", *words, "--format", "speedscope", "--output", f"/proc/self/fd/{self._output.fileno()}"]
            words += ["--duration", str(request["duration_s"]), "--rate", str(request["rate_hz"])]
            words += ["--idle"] * request["idle"] + ["--subprocesses"] * target["subprocesses"]
        else:
            words = ["dump", *words, "--json"]
            stdout = self._output
        parent = os.getpid()
        prctl = ctypes.CDLL(None).prctl

        def confine() -> None:
            prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            if os.getppid() != parent:
                os._exit(1)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            if resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY:
                resource.setrlimit(resource.RLIMIT_FSIZE, (OUTPUT_BYTES_MAX, OUTPUT_BYTES_MAX))

        self.process = subprocess.Popen(
            [program, *words],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=self._errors,
            pass_fds=(self._output.fileno(),),
            preexec_fn=confine,
        )

    def result(self) -> dict[str, Any]:
        self.process.kill()
        code = self.process.wait()
        self._output.seek(0)
        try:
            found = json.load(self._output)
            if not self._request["duration_s"]:
                return reduce_dump(found)
            return reduce_profile(found, self._pid, STACKS_MAX // len(self._request["targets"]))
        except ValueError, LookupError, TypeError:
            self._errors.seek(0)
            return {"error": explain(self._errors.read(8192).decode(errors="replace"), code, self._request["scope"])}


def main(request: dict[str, Any]) -> list[dict[str, Any]]:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    targets = request["targets"]
    deadline = time.monotonic() + request["timeout_s"]
    if (program := find_py_spy(request["folders"])) is None:
        return [{"error": "py-spy is not installed on its node: run `pip install py-spy` there"}] * len(targets)
    try:
        runs = [_Run(program, request, target) for target in targets]
    except (OSError, subprocess.SubprocessError) as error:
        return [{"error": f"py-spy cannot be started: {error}"}] * len(targets)
    while any(run.process.poll() is None for run in runs) and time.monotonic() < deadline:
        if select.select([0], [], [], POLL_S)[0]:
            for run in runs:
                run.process.kill()
                run.process.wait()
            sys.exit(1)
    return [run.result() for run in runs]


if __name__ == "__main__":
    json.dump(main(json.loads(sys.argv[1])), sys.stdout, separators=(",", ":"))
