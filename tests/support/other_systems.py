"""Makes this interpreter lack what Python lacks on macOS or on Windows. Call `pretend` before ftray is imported.

    run_as("windows", "import ftray; ...")                  # a program
    run_as("macos", COMMAND_LINE, "status", "--json")       # a command
    Driver(code, under=under("windows"))                    # any command that starts with the interpreter

Modules and names are removed, and /proc, /sys and /dev/shm do not exist. On "windows", sockets are not files: `os.read`
refuses them, and `select` takes nothing else. Paths, error numbers and `sys.platform` stay those of Linux.
"""

from __future__ import annotations

import errno
import importlib
import os
import runpy
import select
import socket
import stat
import subprocess
import sys
import textwrap
from fnmatch import filter as matching

SYSTEMS = ("macos", "windows")
COMMAND_LINE = "from ftray.cli import main; main()"

ONLY_LINUX = {
    "fcntl": "F_*SEAL* F_?ETPIPE_SZ F_OFD_*",
    "mmap": "MAP_POPULATE MADV_*HUGEPAGE MADV_DO*FORK MADV_REMOVE",
    "os": """pipe2 posix_fa* POSIX_FADV_* eventfd* EFD_* memfd_create MFD_* pidfd_open P_PIDFD fdatasync sched_?et*
        O_PATH O_TMPFILE O_DIRECT O_NOATIME *xattr splice copy_file_range getrandom ?etres?id waitid unshare setns""",
    "resource": "prlimit RUSAGE_THREAD",
    "select": "epoll EPOLL* POLLRDHUP",
    "selectors": "EpollSelector",
    "signal": "SIGRT* SIGPWR SIGPOLL SIGCLD pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": """SO_PEERCRED SO_PASSCRED SO_DOMAIN TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CORK TCP_QUICKACK
        MSG_CMSG_CLOEXEC MSG_MORE MSG_NOSIGNAL SOCK_NONBLOCK SOCK_CLOEXEC AF_NETLINK""",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
ONLY_UNIX = {
    "mmap": "MAP_* PROT_* MADV_*",
    "os": """fork* register_at_fork posix_spawn* killpg wait wait3 wait4 WNOHANG WEXITED WNOWAIT P_ALL ?et*uid ?et*gid
        ?etsid ?etpgrp tc?etpgrp ?etpriority nice uname sysconf confstr getloadavg pread* pwrite* readv writev sendfile
        ?et_blocking *statvfs *chown fchmod fchdir mkfifo openpty ttyname lockf sync RTLD_* O_CLOEXEC O_NONBLOCK
        O_DIRECTORY O_NOFOLLOW O_NOCTTY O_*SYNC O_ACCMODE""",
    "select": "poll POLL* PIPE_BUF",
    "selectors": "PollSelector",
    "signal": """SIGKILL SIGSTOP SIGCONT SIGHUP SIGQUIT SIGCHLD SIGPIPE SIGALRM SIGUSR? SIGWINCH SIGTSTP SIGTT* SIGBUS
        SIG_*BLOCK SIG_SETMASK pthread_* alarm pause ?etitimer siginterrupt sigwait sigpending""",
    "socket": "AF_UNIX SCM_* CMSG_* send_fds recv_fds MSG_DONTWAIT SO_REUSEPORT",
    "time": "clock_* CLOCK_* tzset",
    "faulthandler": "register unregister",
}
UNIX_MODULES = ("fcntl", "grp", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty")
LIBRARIES = ("asyncio", "click", "ctypes", "getpass", "multiprocessing.connection", "psutil", "trio", "uuid")
"""These choose their code by `sys.platform`, so they are imported while Linux's names are still there."""
LINUX_FOLDERS = ("/proc/", "/sys/", "/dev/shm/")


def under(system):
    """The words before a command `python [-W error] -c CODE`, `-m MODULE` or `SCRIPT` that run it as on `system`."""
    return [sys.executable, "-P", "-W", "error", __file__, system]


def run_as(system, code, *arguments, env=None, exit_code=0, **options):
    """Runs a program to its end, and returns the `CompletedProcess`."""
    command = [*under(system), sys.executable, "-c", textwrap.dedent(code), *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=50, check=False, **options)
    assert done.returncode == exit_code, f"exit code {done.returncode}\n{done.stdout[-3000:]}\n{done.stderr[-6000:]}"
    return done


def pretend(system):
    assert system in SYSTEMS and "ftray.base.system" not in sys.modules
    for name in LIBRARIES:
        importlib.import_module(name)
    _remove(ONLY_LINUX)
    sys.modules["selectors"].DefaultSelector = sys.modules["selectors"].SelectSelector
    sys.addaudithook(_hide_linux_folders)
    if system == "windows":
        _remove(ONLY_UNIX)
        subprocess._USE_POSIX_SPAWN = False  # It has decided that at its import.
        sys.modules.update(dict.fromkeys(UNIX_MODULES))
        _separate_sockets_from_files()


def _remove(patterns_by_module):
    for module_name, patterns in patterns_by_module.items():
        module = importlib.import_module(module_name)
        for pattern in patterns.split():
            for name in matching(list(vars(module)), pattern):
                delattr(module, name)
        if hasattr(module, "__all__"):
            module.__all__ = [name for name in module.__all__ if hasattr(module, name)]


def _hide_linux_folders(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and isinstance(path := arguments[0], str | bytes | os.PathLike):
        if f"{os.fsdecode(path)}/".startswith(LINUX_FOLDERS):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _is_socket(source):
    return stat.S_ISSOCK(os.fstat(source if isinstance(source, int) else source.fileno()).st_mode)


def _separate_sockets_from_files():
    def only_for_files(function):
        def call(fd, *arguments):
            if _is_socket(fd):
                raise OSError(errno.EBADF, f"os.{function.__name__} takes no socket on Windows")
            return function(fd, *arguments)

        return call

    def select_sockets(readers, writers, errors, timeout=None, real=select.select):
        sources = [*readers, *writers, *errors]
        if not sources or not all(map(_is_socket, sources)):
            raise OSError(errno.ENOTSOCK, "select needs sockets on Windows")
        return real(readers, writers, errors, timeout)

    def tcp_pair():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            client = socket.create_connection(listener.getsockname())
            return listener.accept()[0], client

    for name in ("read", "write", "close", "dup"):
        setattr(os, name, only_for_files(getattr(os, name)))
    select.select = select_sockets
    sys.modules["selectors"].SelectSelector._select = staticmethod(select_sockets)
    socket.socketpair = tcp_pair
    for name in ("sendmsg", "recvmsg", "recvmsg_into"):
        setattr(socket.socket, name, property())  # Reading it raises AttributeError.


def _main(system, interpreter, *words):
    pretend(system)
    match words[2:] if words[:2] == ("-W", "error") else words:
        case ["-c", code, *arguments]:
            sys.argv = ["-c", *arguments]
            main = sys.modules["__main__"] = type(sys)("__main__")
            exec(code, vars(main))
        case ["-m", module, *arguments]:
            sys.argv = [module, *arguments]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [script, *arguments]:
            sys.argv = [script, *arguments]
            sys.path.insert(0, os.path.dirname(script))
            runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    _main(*sys.argv[1:])
