"""Starts ftray's nodes, commands and drivers as forks of interpreters that have already imported their modules.

Imports are nine tenths of the CPU time of such a start, and the tests make thousands. `ForkingPopen` is a
`subprocess.Popen` that sends the commands it recognises to one of three servers. The server forks a process with the
caller's streams, directory, environment and process group, which runs the command's real code.

Rules:
- A command is executed as usual whenever a fork could differ: with other limits, namespaces, rights or interpreter
  settings than the server's, or with a directory on its path that would shadow an imported module.
- A fork still differs in four ways: it is not its caller's child, it shares the server's hash seed, its modules are
  imported and use memory, and a driver's stack has one more frame. Tests of these have the marker `cold_starts`.
- The servers run this file by its path, so it imports only the standard library.

Rejected: one session for all modules (each would inherit the workers and actors of the others); making the test's
process a subreaper, to own the forks (it would also adopt the orphans that tests wait to disappear).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import marshal
import os
import re
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
PRELOADED = {
    "node": (
        "ftray.operations.node.main",
        "ftray.raylet.node",
        "ftray.raylet.raylet",
        "ftray.raylet.joining",
        "ftray.operations.node.autoscaler_host",
        "ftray.raylet.admin.archive",
        "ftray.features.durable.node.maintenance",
        "ftray.features.succession.node.service",
        "ftray.operations.node.features",
        "ftray.raylet.gcs_host",
        "ftray.features.worker_entry",
        "ftray.api.remote_function",
        "ftray.api.actor",
        "ftray.features.durable.actor.startup",
        "asyncio",
        "pytest",  # A worker imports the test module whose function it runs.
    ),
    "command": ("ftray.cli.start", "ftray.cli.stop", "ftray.cli.status", "ftray.cli.listing", "ftray.cli.heads"),
    "driver": ("ftray.api.lifecycle", "ftray.driver.joining", "ftray.api.objects", "ftray.api.remote_function"),
}
"""By kind of process, the modules that its server imports."""
COLD_WORDS = {"--block", "chaos", "microbenchmark", "run", "sim", "slurm"}
"""A command with one of these words replaces its interpreter, or must be the parent of the processes that it starts."""
INTERPRETER_VARIABLES = re.compile(r"PYTHON(?!PATH$)|LANG$|LC_|LD_|TZ$|COVERAGE_")
INHERITED_STATUS = re.compile(r"(?m)^(?:Umask|[UG]id|Groups|SigBlk|SigIgn|CapEff|NoNewPrivs|Seccomp|Cpus_allowed):.*")
PADDING = "FORKED_STARTS_PADDING"
PADDING_BYTES = 4096
"""Room in a server's initial environment for the additional variables of its forks."""
MESSAGE_BYTES_MAX = 1 << 17
WAIT_SLICE_S = 0.05
REFUSED = b"refused"
STARTED = b"started "
"""A server's first answer, followed by the pid. Its second one is the exit code."""

Popen = subprocess.Popen


def read(path):
    with open(path, errors="replace") as file:
        return file.read()


def inherited_state(environ):
    """What a process inherits from the calling thread, and a fork cannot take over afterwards."""
    own = "/proc/thread-self"
    return (
        {name: value for name, value in environ.items() if INTERPRETER_VARIABLES.match(name)},
        INHERITED_STATUS.findall(read(f"{own}/status")),
        [read(f"{own}/{name}") for name in ("limits", "cgroup", "oom_score_adj")],
        [os.readlink(f"{own}/ns/{name}") for name in ("mnt", "net", "pid", "user", "uts")],
        os.getsid(0),
        os.getpriority(os.PRIO_PROCESS, 0),
    )


# --- the caller -------------------------------------------------------------------------------------------------------


def recognise(command, directory):
    """Returns the kind of a command, its interpreter's options and its program's words; or None to execute it."""
    if command[0] != sys.executable:
        return None
    options = command[1:3] if command[1:3] == ["-W", "error"] else command[1:2] if command[1:2] == ["-P"] else []
    words = command[1 + len(options) :]
    match words:
        case ["-c", code] if options == ["-P"] and code.endswith("from ftray.operations.node.main import main; main()"):
            return "node", options, words
        case _ if options == ["-P"]:
            return None
        case ["-m", "ftray.cli", *arguments] if COLD_WORDS.isdisjoint(arguments):
            return "command", options, words
        case ["-c", code, *_] if "ftray.init(" in code:
            return "driver", options, words
        case [script, *_] if script.endswith(".py") and os.path.isfile(path := os.path.join(directory, script)):
            return ("driver", options, words) if "ftray.init(" in read(path) else None
    return None


class ForkingPopen(Popen):
    folder = ""
    """The directory of the servers' sockets."""
    _status_fd = None
    """For a fork, the connection on which its exit code arrives."""

    def _execute_child(self, *arguments):
        (
            args, executable, preexec_fn, close_fds, pass_fds, cwd, env, _, _, shell,
            stdin, stdin_writer, stdout_reader, stdout, stderr_reader, stderr,
            _, gid, gids, uid, umask, new_session, process_group,
        ) = arguments  # fmt: skip
        is_plain = not (executable or preexec_fn or pass_fds or shell) and close_fds and isinstance(args, list | tuple)
        if is_plain and (gid, gids, uid, umask) == (None, None, None, -1):
            streams = [number if fd == -1 else fd for number, fd in enumerate((stdin, stdout, stderr))]
            group = None if new_session else os.getpgrp() if process_group == -1 else process_group
            if self._fork([os.fsdecode(word) for word in args], os.fsdecode(cwd or "."), env, streams, group):
                self._close_pipe_fds(stdin, stdin_writer, stdout_reader, stdout, stderr_reader, stderr)
                return
        super()._execute_child(*arguments)

    def _fork(self, command, directory, env, streams, group):
        """Asks a server for the process. Returns False if the command has to be executed."""
        if (recognised := recognise(command, directory)) is None:
            return False
        kind, options, words = recognised
        environ = {
            os.fsdecode(name): os.fsdecode(value) for name, value in (os.environ if env is None else env).items()
        }
        try:
            request = marshal.dumps(
                (inherited_state(environ), os.path.abspath(directory), environ, options, words, group)
            )
        except FileNotFoundError:  # The current directory has been removed.
            return False
        if len(request) > MESSAGE_BYTES_MAX:
            return False
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.connect(os.path.join(self.folder, kind))
            socket.send_fds(connection, [request], streams)
            answer = connection.recv(32)
            if answer == REFUSED:
                return False
            if not answer.startswith(STARTED):
                raise RuntimeError(f"the {kind} server failed to start {command[:4]}: see the captured stderr")
            self.pid = int(answer.removeprefix(STARTED))
            self._status_lock = threading.RLock()
            self._status_fd = connection.detach()
        return True

    def _receive_status(self, timeout_s):
        with self._status_lock:
            if self.returncode is not None:
                return
            poller = select.poll()
            poller.register(self._status_fd, select.POLLIN)
            if poller.poll(max(0.0, timeout_s) * 1000) and self.returncode is None:
                self.returncode = int(os.read(self._status_fd, 32) or -signal.SIGKILL)
                os.close(self._status_fd)
                self._status_fd = -1

    def poll(self):
        if self._status_fd is None:
            return super().poll()
        try:
            has_ended = read(f"/proc/{self.pid}/stat").rpartition(")")[2].split()[0] in "ZX"
        except FileNotFoundError, ProcessLookupError:
            has_ended = True
        self._receive_status(10.0 if has_ended else 0.0)  # The exit code follows the exit after a moment.
        return self.returncode

    def wait(self, timeout=None):
        if self._status_fd is None:
            return super().wait(timeout)
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        while self.returncode is None:
            self._receive_status(min(WAIT_SLICE_S, deadline - time.monotonic()))
            if self.returncode is None and time.monotonic() >= deadline:
                raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def __del__(self, close=os.close):
        if self._status_fd not in (None, -1):
            close(self._status_fd)
        super().__del__()


@contextlib.contextmanager
def servers(folder):
    """Runs the servers, with their sockets in a private directory. Each imports its modules at its first request."""
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environ[PADDING] = "x" * PADDING_BYTES
    with contextlib.ExitStack() as stack:
        for kind in PRELOADED:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                listener.bind(os.path.join(folder, kind))
                listener.listen()
                code = f"__import__('runpy').run_path({__file__!r})['serve']({kind!r}, {listener.fileno()})()"
                server = Popen(
                    [sys.executable, *(["-P"] if kind == "node" else []), "-c", code],
                    env={"PYTHONHASHSEED": "0", **environ} if kind == "node" else environ,  # as from the launcher
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    pass_fds=[listener.fileno()],
                    process_group=0,
                )
            stack.enter_context(server)
            stack.callback(server.kill)
        ForkingPopen.folder = folder
        yield


# --- the servers ------------------------------------------------------------------------------------------------------


def serve(kind, listener_fd):
    """Serves until stdin closes. Returns only in a fork, with the function that runs its program."""
    listener = socket.socket(fileno=listener_fd)
    ForkingPopen.folder = os.path.dirname(listener.getsockname())
    if not sys.flags.safe_path:
        del sys.path[0]
    if ROOT not in sys.path:
        sys.path.insert(0, ROOT)
    own_state = inherited_state(os.environ)
    is_loaded = False
    while 0 not in select.select([0, listener], [], [])[0]:
        connection, _ = listener.accept()
        message, streams, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 3)
        if not is_loaded:
            preload(kind)
            is_loaded = True
        with connection, contextlib.suppress(ConnectionError, EOFError):  # The caller may have been killed.
            state, directory, environ, options, words, group = marshal.loads(message)
            path = path_of(directory, environ, words)
            if state != own_state or path is None or len(encode(environ)) > len(environment_area()):
                connection.send(REFUSED)
            elif os.fork() == 0:
                listener.close()
                fork_and_report_exit(connection, streams)
                become(directory, environ, streams, group)
                with contextlib.suppress(ConnectionError):
                    connection.send(STARTED + b"%d" % os.getpid())
                if kind != "node":
                    subprocess.Popen = ForkingPopen
                return program(kind, options, words, path)
        for fd in streams:
            os.close(fd)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    os._exit(0)


def preload(kind):
    gc.disable()
    for name in PRELOADED[kind]:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


def path_of(directory, environ, words):
    """The entries that Python would put first on `sys.path`, or None if they could change what is imported already."""
    entries = environ["PYTHONPATH"].split(os.pathsep) if environ.get("PYTHONPATH") else []
    path = list(dict.fromkeys(os.path.abspath(os.path.join(directory, entry)) for entry in entries))
    if not sys.flags.safe_path:
        script_folder = os.path.dirname(os.path.realpath(os.path.join(directory, words[0])))
        path.insert(0, {"-c": "", "-m": directory}.get(words[0], script_folder))
    imported = {"sitecustomize", "usercustomize", *sys.modules}
    for folder in {entry or directory for entry in path} - {ROOT}:
        if not os.path.isdir(folder) or any(name.partition(".")[0] in imported for name in os.listdir(folder)):
            return None
    return path


def fork_and_report_exit(connection, streams):
    """Returns in a new process. The calling one waits for it, and sends its exit code."""
    if (pid := os.fork()) == 0:
        return
    try:
        for fd in streams:
            os.close(fd)
        connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def encode(environ):
    return b"".join(os.fsencode(f"{name}={value}\0") for name, value in environ.items())


def environment_area():
    """The memory that /proc/PID/environ shows, by which tests find their processes."""
    start, end = map(int, read("/proc/self/stat").rpartition(")")[2].split()[47:49])
    return (ctypes.c_char * (end - start)).from_address(start)


def become(directory, environ, streams, group):
    """Takes over what the caller would have passed on to its child. `group` is None for a new session."""
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    for stream in (sys.stdout, sys.stderr):
        if stream.isatty():
            stream.reconfigure(line_buffering=True)
    os.chdir(directory)
    if group is None:
        os.setsid()
    else:
        os.setpgid(0, group)
    os.environ.clear()
    os.environ.update(environ)
    area = environment_area()
    area.raw = encode(environ).ljust(len(area), b"\0")


def program(kind, options, words, path):
    """Sets the interpreter up as for these arguments, and returns a function that runs their program."""
    sys.orig_argv = [sys.executable, *options, *words]
    sys.argv = [words[0], *words[2:]] if words[0] in ("-c", "-m") else words
    sys.path[:] = [*path, *(entry for entry in sys.path if entry not in path)]
    if options == ["-W", "error"]:
        sys.warnoptions.append("error")
        warnings.simplefilter("error")
    if kind == "node":  # Without a further frame, since ftray knows the bottom of a worker's stack.
        return sys.modules["ftray.operations.node.main"].main
    if kind == "command":
        return functools.partial(runpy._run_module_as_main, words[1])
    names = vars(sys.modules["__main__"])
    if words[0] == "-c":
        return functools.partial(exec, compile(words[1], "<string>", "exec", dont_inherit=True), names)
    names["__file__"] = script = os.path.abspath(words[0])
    with open(script, "rb") as file:
        return functools.partial(exec, compile(file.read(), script, "exec", dont_inherit=True), names)
