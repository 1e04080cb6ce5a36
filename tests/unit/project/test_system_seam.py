"""Code that runs in the simulator reaches the operating system only through `ftray.base.system`.

A direct call would act on the real machine in the middle of a simulated run, and a `global` variable would be shared by
all simulated processes.
"""

from __future__ import annotations

import ast
import functools
import importlib
import re
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3] / "ftray"
CHECKED = (
    "owner/shell/**/*.py", "worker/**/*.py", "raylet/**/*.py", "api/**/*.py", "driver/*.py", "base/wire/**/*.py",
    "base/serialization/*.py", "base/atomic_files.py", "store/spill_io.py", "features/checkpoints/**/*.py",
    "features/durable/actor/*.py", "features/durable/caller/*.py", "features/durable/node/*.py",
    "features/durable/pickling/actor_state.py", "features/succession/**/*.py", "operations/node/*.py",
    "autoscaler/service.py", "autoscaler/node_links.py", "autoscaler/provider_calls.py", "features/*.py",
)  # fmt: skip
SYSTEM_MODULES = {
    "_thread", "atexit", "fcntl", "multiprocessing", "os", "psutil", "queue", "resource", "secrets", "select",
    "selectors", "shutil", "signal", "socket", "subprocess", "tempfile", "threading", "time", "uuid",
}  # fmt: skip
MAY_BYPASS = re.compile(
    rf"^ *(?:(?:import|from) (?:.*\b)?(?:{'|'.join(SYSTEM_MODULES)})\b|from ftray\.base\.system |global )"
    r"|(?<![.\w])open\(",
    re.MULTILINE,
)
"""A formatted module without a match has no direct use, and need not be parsed."""
PURE = {
    "os.PathLike", "os.fsdecode", "os.fsencode", "os.fspath", "os.strerror", "os.waitstatus_to_exitcode",
    "os.path.basename", "os.path.dirname", "os.path.isabs", "os.path.join", "os.path.normpath", "os.path.splitext",
    "signal.Signals", "signal.default_int_handler", "signal.valid_signals", "socket.CMSG_LEN", "socket.CMSG_SPACE",
}  # fmt: skip

NOT_SIMULATED = {
    "starting real processes and sessions": (
        "api/lifecycle.py",
        "raylet/session/launcher.py",
        "raylet/session/terminal.py",
        "owner/shell/runtime/fork_guard.py",
    ),
    "the exit of a real interpreter": ("worker/execution/finalization.py",),
    "pruning of checkpoints": ("features/checkpoints/pruning.py", "features/checkpoints/run_recorder.py"),
    "submitted jobs": ("driver/submitted.py",),
    "TLS": ("base/wire/tls_setting.py", "base/wire/tls_folder.py", "base/wire/tls_throwaway.py"),
    "the dashboard": ("raylet/session/dashboard.py",),
    "clients outside the cluster": ("raylet/session/signals.py",),
    "session directories": ("raylet/session/dir_lock.py", "raylet/session/scratch.py", "raylet/session/folders.py"),
    "the test of disks, which `SimStorage` replaces": ("raylet/session/disk_check.py",),
    "the state folder": ("raylet/session/state_folder.py",),
    "copies for runs under test": ("raylet/session/checkpoint_copies.py",),
    "measuring": ("raylet/session/machine.py", "raylet/memory/usage.py", "worker/execution/usage_meter.py"),
    "runtime environments": (
        "driver/packaging.py",
        "raylet/runtime_envs/environments.py",
        "raylet/runtime_envs/packages.py",
        "raylet/runtime_envs/installations.py",
        "raylet/runtime_envs/installer.py",
        "raylet/runtime_envs/layering.py",
        "raylet/runtime_envs/pip_settings.py",
        "raylet/runtime_envs/requirement_files.py",
        "raylet/workers/other_python.py",
        "raylet/workers/other_python_start.py",
        "driver/project_packing.py",
        "raylet/runtime_envs/plans.py",
        "raylet/runtime_envs/shared_folders.py",
        "raylet/session/job_copies.py",
        "raylet/runtime_envs/job_folders.py",
        "raylet/session/job_folder_store.py",
        "driver/file_selection.py",
        "driver/git_ignores.py",
    ),
    "the evidence of checkpoints, which is about real files and a real interpreter": (
        "features/checkpoints/evidence.py",
        "features/checkpoints/packages.py",
        "features/checkpoints/watching.py",
        "features/checkpoints/footprints/aftermaths.py",
        "features/checkpoints/footprints/contents.py",
        "features/checkpoints/footprints/file_events.py",
        "features/checkpoints/footprints/kernel_watch.py",
        "features/checkpoints/footprints/listener.py",
        "features/checkpoints/footprints/paths.py",
        "features/checkpoints/footprints/resumed_calls.py",
        "features/checkpoints/footprints/task_files.py",
        "raylet/workers/process_memory.py",
    ),
    "preloading, which forks real interpreters": (
        "raylet/workers/library_server.py",
        "raylet/workers/library_servers.py",
        "raylet/leasing/preloading.py",
    ),
    "debugging tools": (
        "driver/trace_files.py",
        "raylet/session/log_folder.py",
        "raylet/admin/stacks.py",
        "worker/diagnostics/debugging.py",
        "worker/diagnostics/stacks.py",
        "raylet/admin/spy.py",
    ),
}
"""Whole modules, by what they do. The simulator does not run these parts."""

ALLOWED = {
    "features/checkpoints/locations.py": {"os.path.expanduser", "os.path.realpath", "psutil.disk_partitions"},
    "features/checkpoints/fingerprint.py": {
        "threading.Lock",
        "threading.RLock",
        "threading.local",
    },  # types in users' values
    "raylet/workers/fork_server.py": {"os.sched_getaffinity"},  # only for imports, which a simulation does not make
    "owner/shell/objects/parallel_copy.py": {"os.sched_getaffinity"},  # it changes no outcome
    "driver/init_types.py": {"os.path.abspath"},  # for a real node process
    "api/timeline.py": {"open"},  # the user's own file
    "features/durable/caller/block_threads.py": {"threading.Thread"},  # the user's own threads
    "api/job_config.py": {"os.path.abspath"},  # for the real import path
    "features/durable/actor/loops.py": {"selectors.EpollSelector"},  # as asyncio's own
    "driver/output.py": {"os.get_terminal_size"},  # only for a real terminal
    "raylet/session/addresses.py": {"os.path.abspath"},  # of a path on the command line
    "raylet/workers/fork_client.py": {"os.posix_spawn"},  # the simulator forks the fork server
    "operations/node/main.py": {"resource.getrlimit", "resource.setrlimit"},  # the start of a real node
    "base/wire/termination.py": {"os.ftruncate"},  # if it owns the interpreter
    "base/wire/resolver.py": {"open", "socket.getaddrinfo"},  # DNS
    "worker/execution/shutdown.py": {"threading.local"},  # created after the simulator has replaced the class
    "worker/execution/environment.py": {"time.tzset", "os.makedirs"},  # runtime environments
    # These are used only if the process owns the interpreter.
    "owner/shell/runtime/interrupts.py": {"global", "_thread.interrupt_main", "time.sleep"},
    "worker/main.py": {"open"},  # the OOM score, if it owns the interpreter
    "base/serialization/package_versions.py": {"open", "os.listdir"},  # all simulated processes share the packages
    "base/serialization/pickler.py": {"threading.local"},  # declared with `system.thread_local`
    "base/serialization/codec.py": {"global"},  # facts about numpy, which are the same for all
    "base/serialization/sources.py": {"os.path.exists"},  # source files, which are real
}


def direct_uses(source: str) -> dict[str, int]:
    """What bypasses the seam, each with a line on which it does."""
    if not MAY_BYPASS.search(source):
        return {}
    nodes = list(nodes_outside_annotations(ast.parse(source)))
    names = {}
    found = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                names[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom):
            names.update({alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names})
            if node.module == "ftray.base.system":
                found["from ftray.base.system import"] = node.lineno
    for node in nodes:
        if isinstance(node, ast.Global):
            found["global"] = node.lineno
        elif isinstance(node, ast.Call) and dotted_name(node.func) == "open":
            found["open"] = node.lineno
        elif isinstance(node, ast.Attribute | ast.Name):
            first, dot, rest = dotted_name(node).partition(".")
            if first in names and is_system_call(name := f"{names[first]}{dot}{rest}"):
                found[name] = node.lineno
    return found


def nodes_outside_annotations(tree: ast.AST) -> Iterator[ast.AST]:
    waiting = deque([tree])
    while waiting:
        node = waiting.popleft()
        yield node
        for field, value in vars(node).items():
            if isinstance(value, list):
                waiting += [each for each in value if isinstance(each, ast.AST)]
            elif isinstance(value, ast.AST) and field not in ("annotation", "returns", "ctx"):
                waiting.append(value)


def dotted_name(node: ast.AST) -> str:
    """The text of an expression such as `os.path.exists`. It does not start with a name if the expression does not."""
    if isinstance(node, ast.Attribute):
        return f"{dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def is_system_call(name: str) -> bool:
    """Constants, exceptions, pure functions and `os.environ` are not."""
    module, *path = name.split(".")
    if module not in SYSTEM_MODULES or name in PURE:
        return False
    value = importlib.import_module(module)
    for attribute in path:
        if not isinstance(value, type(ast)):
            return False
        value = getattr(value, attribute, None)
    return callable(value) and not (isinstance(value, type) and issubclass(value, BaseException))


@functools.cache
def uses_by_module() -> dict[str, dict[str, int]]:
    paths = sorted(path for pattern in CHECKED for path in ROOT.glob(pattern))
    return {str(path.relative_to(ROOT)): direct_uses(path.read_text()) for path in paths}


EXEMPT = [module for modules in NOT_SIMULATED.values() for module in modules]


def test_nothing_bypasses_the_seam() -> None:
    found = [
        f"ftray/{module}:{line}: {name}"
        for module, uses in uses_by_module().items() if module not in EXEMPT
        for name, line in uses.items() if name not in ALLOWED.get(module, ())
    ]  # fmt: skip
    assert not found, "Use `system.NAME`, and `system.process_local` for state:\n" + "\n".join(found)


def test_every_exception_is_still_needed() -> None:
    uses = uses_by_module()
    assert [module for module in EXEMPT if not uses[module]] == []
    assert [(module, name) for module, names in ALLOWED.items() for name in names - uses[module].keys()] == []


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("import time\ntime.monotonic()", ["time.monotonic"]),
        ("import time as t\ndef f(clock=t.time): ...", ["time.time"]),
        ("from threading import Lock as L\nL()", ["threading.Lock"]),
        ("import os.path\nos.path.exists('x')", ["os.path.exists"]),
        ("def f():\n import select\n select.poll().poll()", ["select.poll"]),
        ("from ftray.base.system import sleep", ["from ftray.base.system import"]),
        ("def f():\n global x", ["global"]),
        ("open('x')", ["open"]),
        ("import os, queue, socket\ndef f(s: socket.socket): os.O_RDWR, queue.Empty, os.environ.get('x')", []),
        ("from ftray import system\nsystem.sleep(1)", []),
    ],
)
def test_direct_system_calls_are_detected(source: str, found: list[str]) -> None:
    assert list(direct_uses(source)) == found
