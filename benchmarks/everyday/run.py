"""Writes an everyday script for one system, and times it from the start of its process to the exit.

Role: shell, standard library only. The script is rewritten as a user would edit it, so that it imports only its own
system, also in workers that import it again.
"""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.processes import pin_to_cpus
from benchmarks.protocol import Recorder, Request
from benchmarks.rows import OURS

TOOL_IMPORT = r"^from (multiprocessing|concurrent\.futures|joblib) import .*\n"
FTRAY_EXECUTOR = "from ftray.util.executor import FtrayExecutor as ProcessPoolExecutor"
FTRAY_EDITS = {
    r"^from multiprocessing import Pool$": "from ftray.util.multiprocessing import Pool",
    r"^from concurrent\.futures import ProcessPoolExecutor, (.*)$": (
        rf"{FTRAY_EXECUTOR}\nfrom concurrent.futures import \1"
    ),
    r"^from concurrent\.futures import ProcessPoolExecutor$": FTRAY_EXECUTOR,
    r"^from joblib import .*$": r"\g<0>\nfrom ftray.util.joblib import register_ftray\nregister_ftray()",
    r'parallel_config\("loky"': 'parallel_config("ftray"',
}


def script_for(name: str, system: str, scale: float) -> str:
    """The source of a script as a system runs it."""
    source = Path(__file__).with_name(f"{name}.py").read_text(encoding="utf-8")
    source = source.replace("SCALE = 1.0", f"SCALE = {scale}")
    if f"def compute_with_{system}(" in source:
        source = re.sub(TOOL_IMPORT, "", source, flags=re.MULTILINE)
        return re.sub(r"(?<!def )\bcompute\(", f"compute_with_{system}(", source)
    if system == OURS:
        for pattern, replacement in FTRAY_EDITS.items():
            source = re.sub(pattern, replacement, source, flags=re.MULTILINE)
    return source


def measure(request: Request, recorder: Recorder) -> None:
    pin_to_cpus()
    name = request.program.partition(":")[0].rpartition(".")[2]
    script = Path(f"{name}.py")
    script.write_text(script_for(name, request.system, request.scale), encoding="utf-8")
    # With a pipe, the time would include helper processes that hold it open after the script's exit.
    printed = Path("printed")
    with printed.open("wb") as output:
        started = time.perf_counter()
        subprocess.run([sys.executable, script], stdout=output, check=True)
        seconds = time.perf_counter() - started
    recorder.checksum(printed.read_text(encoding="utf-8").strip())
    recorder.sample(seconds)
