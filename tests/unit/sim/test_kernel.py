"""One contract for the real kernel and the simulated one, through `ftray.base.system`.

Each test runs twice, in a forked process. The run on Linux shows that the expectation is right, and the simulated run
that the simulator meets it. Tests wait for events, never for time to pass.
"""

from __future__ import annotations

import asyncio
import errno
import os
import queue
import select
import signal
import socket
from array import array
from functools import partial
from select import POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP

import pytest
import trio

from ftray.base import system
from ftray.sim.cluster.isolation import isolated
from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.network import Network
from ftray.sim.kernel.processes import Machine
from ftray.sim.kernel.scheduler import Scheduler
from ftray.sim.kernel.syscalls import install

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

TIMEOUT_S = 20.0
BRIEF_S = 0.005
ALL_EVENTS = POLLIN | POLLOUT | POLLRDHUP


def on_the_simulated_kernel(body):
    sim = Simulation(0)
    scheduler = Scheduler(sim, 0.1)
    network = Network(sim, (0.1, 0.3), 64 << 10)
    install(scheduler, network)
    errors = []
    scheduler.on_exception = lambda thread, error: errors.append(error)
    process = Machine(scheduler, network, "machine", "198.18.0.1").spawn("test", body)
    sim.run(sim.now_ms + 5_000 * TIMEOUT_S, lambda: errors or not process.alive)
    if errors:
        raise errors[0]
    assert not process.alive, "it hangs"
    sim.run(sim.now_ms + 10.0)
    assert process.status == 0


@pytest.fixture(params=["real", "simulated"])
def run(request, tmp_path):
    def in_child(body):
        os.chdir(tmp_path)  # for short paths of unix sockets
        body() if request.param == "real" else on_the_simulated_kernel(body)

    return lambda body: isolated(partial(in_child, body))


def contract(body):
    def test(run):
        run(body)

    return test


def stream_contract(body):
    """The body gets the two ends of a connection."""

    @pytest.mark.parametrize("family", [socket.AF_UNIX, socket.AF_INET], ids=["unix", "tcp"])
    def test(run, family):
        run(lambda: body(*connection(family)))

    return test


def listening(family):
    listener = system.Socket(family)
    listener.bind("socket" if family == socket.AF_UNIX else ("127.0.0.1", 0))
    listener.listen()
    return listener


def connection(family):
    with listening(family) as listener:
        client = system.Socket(family)
        client.connect(listener.getsockname())
        return client, listener.accept()[0]


def events(fd, mask=ALL_EVENTS, timeout_s=0.0):
    poller = system.poll()
    poller.register(fd, mask)
    return sum(each for _, each in poller.poll(timeout_s * 1000))


def wait_for(fd, mask):
    assert events(fd, mask, TIMEOUT_S)


def error_of(call, *args):
    with pytest.raises(OSError) as raised:
        call(*args)
    return raised.value.errno


def started(target, *args):
    thread = system.Thread(target=target, args=args)
    thread.start()
    return thread


def read_to_the_end(sock):
    return b"".join(iter(partial(sock.recv, 1 << 16), b""))


# --- sockets ----------------------------------------------------------------------------------------------------------


@stream_contract
def test_data_arrives_in_order_and_then_the_end(one, other):
    assert events(other) == POLLOUT
    one.sendall(b"abc")
    one.sendall(b"def")
    one.close()
    wait_for(other, POLLRDHUP)
    hangup = POLLHUP if other.family == socket.AF_UNIX else 0
    assert events(other) == POLLIN | POLLOUT | POLLRDHUP | hangup
    assert [other.recv(2), other.recv(100), other.recv(100), other.recv(100)] == [b"ab", b"cdef", b"", b""]


@stream_contract
def test_a_read_without_data_would_block_or_times_out(one, other):
    other.setblocking(False)
    assert error_of(other.recv, 1) == errno.EAGAIN
    other.settimeout(BRIEF_S)
    with pytest.raises(TimeoutError):
        other.recv(1)
    other.close()
    assert error_of(other.recv, 1) == errno.EBADF


@stream_contract
def test_shutdown_ends_one_direction(one, other):
    one.shutdown(socket.SHUT_WR)
    assert other.recv(1) == b"" and error_of(one.send, b"x") == errno.EPIPE
    other.sendall(b"reply")
    assert one.recv(10) == b"reply"


@stream_contract
def test_shutdown_wakes_a_blocked_reader(one, other):
    got = []
    reader = started(lambda: got.append(one.recv(1)))
    one.shutdown(socket.SHUT_RDWR)
    reader.join()
    assert got == [b""]


@stream_contract
def test_closing_with_unread_data_resets_after_what_was_sent(one, other):
    other.sendall(b"last words")
    one.sendall(b"unread")
    wait_for(one, POLLIN)
    wait_for(other, POLLIN)
    other.close()
    wait_for(one, POLLERR)
    assert events(one) == ALL_EVENTS | POLLERR | POLLHUP
    assert one.recv(100) == b"last words"
    assert error_of(one.recv, 100) == errno.ECONNRESET
    assert one.recv(100) == b"" and error_of(one.send, b"x") == errno.EPIPE


@stream_contract
def test_a_write_after_a_reset(one, other):
    one.sendall(b"unread")
    wait_for(other, POLLIN)
    other.close()
    wait_for(one, POLLERR)
    if one.family == socket.AF_UNIX:  # The error is left for a read.
        assert [error_of(one.send, b"x"), error_of(one.recv, 1)] == [errno.EPIPE, errno.ECONNRESET]
    else:
        assert [error_of(one.send, b"x"), error_of(one.send, b"x")] == [errno.ECONNRESET, errno.EPIPE]
    assert one.recv(1) == b""


@stream_contract
def test_a_write_after_the_peer_has_closed(one, other):
    other.close()
    wait_for(one, POLLRDHUP)
    if one.family == socket.AF_INET:  # The first write succeeds, and is answered with a reset.
        assert one.send(b"x") == 1
        wait_for(one, POLLERR)
    assert one.recv(1) == b""
    assert error_of(one.send, b"x") == errno.EPIPE


def fill(sock):
    """Writes until the buffers are full. Returns what was written."""
    sock.setblocking(False)
    block = bytes(range(251)) * 400
    written = []
    with pytest.raises(BlockingIOError):
        for _ in range(1_000):
            written.append(block[: sock.send(block)])
    return b"".join(written)


@stream_contract
def test_a_full_buffer_takes_more_once_it_is_read(one, other):
    written = fill(one)
    received = bytearray()
    assert one.family == socket.AF_INET or not events(one, POLLOUT)  # A late acknowledgement may make room in TCP.
    while len(received) < len(written):
        received += other.recv(1 << 16)
    assert received == written
    wait_for(one, POLLOUT)


@stream_contract
def test_a_blocking_write_waits_for_the_reader(one, other):
    data = bytes(range(251)) * 30_000
    writer = started(lambda: (one.sendall(data), one.close()))
    assert read_to_the_end(other) == data
    writer.join()


@stream_contract
def test_a_blocked_writer_fails_when_the_peer_closes(one, other):
    fill(one)
    one.setblocking(True)
    started(other.close)
    assert error_of(one.sendall, bytes(8 << 20)) in (errno.EPIPE, errno.ECONNRESET)


@stream_contract
def test_a_connection_that_is_never_accepted_is_reset(one, other):
    if one.family == socket.AF_UNIX:
        system.unlink("socket")
    with listening(one.family) as listener:
        client = system.Socket(one.family)
        client.connect(listener.getsockname())
        wait_for(listener, POLLIN)
    assert error_of(client.recv, 1) == errno.ECONNRESET


@contract
def test_the_path_of_a_unix_socket_outlives_it():
    assert error_of(system.Socket(socket.AF_UNIX).connect, "socket") == errno.ENOENT
    listening(socket.AF_UNIX).close()
    assert system.exists("socket") and error_of(system.Socket(socket.AF_UNIX).connect, "socket") == errno.ECONNREFUSED
    assert error_of(listening, socket.AF_UNIX) == errno.EADDRINUSE


@contract
def test_a_nonblocking_tcp_connect_reports_its_result_later():
    listener = listening(socket.AF_INET)
    bound = system.Socket()
    assert error_of(bound.bind, listener.getsockname()) == errno.EADDRINUSE
    bound.bind(("127.0.0.1", 0))
    for target, result in ((listener, 0), (bound, errno.ECONNREFUSED)):
        client = system.Socket()
        client.setblocking(False)
        assert client.connect_ex(target.getsockname()) == errno.EINPROGRESS
        wait_for(client, POLLOUT)
        assert [client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for _ in range(2)] == [result, 0]


@contract
def test_a_packet_socket_keeps_message_boundaries():
    one, other = system.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for message in (b"first", b"second", b"third"):
        one.send(message)
    assert [other.recv(100), other.recv(3), other.recv(100)] == [b"first", b"sec", b"third"]


def receive_fds(sock):
    data, ancillary, _, _ = sock.recvmsg(100, socket.CMSG_SPACE(16))
    return data, [fd for _, _, raw in ancillary for fd in array("i", raw)]


@contract
def test_a_descriptor_arrives_with_its_message_and_outlives_the_senders():
    one, other = system.socketpair()
    reader, writer = system.pipe2(0)
    one.sendall(b"before ")
    system.send_fds(one, [b"with"], [writer])
    one.sendall(b"after")
    system.close(writer)
    assert not events(reader, POLLIN)
    data, (passed,) = receive_fds(other)
    assert (data, receive_fds(other)) == (b"before with", (b"after", []))
    system.write(passed, b"x")
    system.close(passed)
    assert [system.read(reader, 5), system.read(reader, 5)] == [b"x", b""]


@contract
def test_a_descriptor_that_is_not_received_is_closed():
    for discard in (lambda sock: sock.close(), lambda sock: sock.recv(10)):
        one, other = system.socketpair()
        reader, writer = system.pipe2(0)
        system.send_fds(one, [b"x"], [writer])
        system.close(writer)
        discard(other)
        wait_for(reader, POLLHUP)


# --- pipes, counters, files and polling -------------------------------------------------------------------------------


@contract
def test_a_pipe_ends_with_its_last_writer():
    reader, writer = system.pipe2(os.O_NONBLOCK)
    assert error_of(system.read, reader, 1) == errno.EAGAIN and events(writer) == POLLOUT
    system.write(writer, b"abc")
    system.close(writer)
    assert events(reader) == POLLIN | POLLHUP
    assert [system.read(reader, 2), system.read(reader, 2), system.read(reader, 2)] == [b"ab", b"c", b""]
    assert events(reader) == POLLHUP and error_of(system.close, writer) == errno.EBADF


@contract
def test_a_pipe_without_a_reader_is_broken():
    reader, writer = system.pipe2(0)
    epoll = system.epoll()
    epoll.register(writer, 0)
    system.close(reader)
    assert epoll.poll(0) == [(writer, POLLERR)]
    assert events(writer) == POLLOUT | POLLERR and error_of(system.write, writer, b"x") == errno.EPIPE


@contract
def test_an_event_counter_adds_up():
    counter = system.eventfd()
    assert events(counter) == POLLOUT and error_of(system.eventfd_read, counter) == errno.EAGAIN
    system.eventfd_write(counter, 2)
    system.eventfd_write(counter, 3)
    assert events(counter, POLLIN) and system.eventfd_read(counter) == 5 and not events(counter, POLLIN)


@contract
def test_an_open_file_outlives_its_name():
    fd = system.open_fd("a", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    assert error_of(system.open_fd, "a", os.O_RDWR | os.O_CREAT | os.O_EXCL) == errno.EEXIST
    system.pwrite(fd, b"data", 2)
    system.replace("a", "b")
    assert error_of(system.open_fd, "a", os.O_RDONLY) == error_of(system.unlink, "a") == errno.ENOENT
    system.unlink("b")
    assert system.file_size(fd) == 6 and system.pread(fd, 100, 0) == b"\0\0data"


@contract
def test_poll_reports_a_closed_descriptor():
    counter = system.eventfd()
    system.close(counter)
    assert events(counter) == select.POLLNVAL


@contract
def test_epoll_is_level_triggered_unless_it_is_one_shot():
    epoll = system.epoll()
    counter = system.eventfd()
    epoll.register(counter, POLLIN)
    assert error_of(epoll.register, counter, POLLIN) == errno.EEXIST and epoll.poll(BRIEF_S) == []
    system.eventfd_write(counter, 1)
    assert epoll.poll(0) == epoll.poll(0) == [(counter, POLLIN)]
    for _ in range(2):
        epoll.modify(counter, POLLIN | select.EPOLLONESHOT)
        assert [epoll.poll(0), epoll.poll(0)] == [[(counter, POLLIN)], []]
    epoll.unregister(counter)
    assert error_of(epoll.unregister, counter) == error_of(epoll.modify, counter, POLLIN) == errno.ENOENT


@contract
def test_epoll_forgets_a_file_with_its_last_descriptor():
    epoll = system.epoll()
    counter = system.eventfd()
    copy = system.eventfd()
    system.dup2(counter, copy)
    epoll.register(counter, POLLIN)
    system.eventfd_write(counter, 1)
    system.close(counter)
    assert epoll.poll(0) == [(counter, POLLIN)]
    system.close(copy)
    assert epoll.poll(0) == []


@contract
def test_a_nested_epoll_is_readable_while_it_has_events():
    outer = system.epoll()
    inner = system.epoll()
    counter = system.eventfd()
    inner.register(counter, POLLIN)
    outer.register(inner.fileno(), POLLIN)
    assert outer.poll(0) == []
    started(system.eventfd_write, counter, 1)
    assert outer.poll(TIMEOUT_S) == [(inner.fileno(), POLLIN)] and inner.poll(0) == [(counter, POLLIN)]
    system.eventfd_read(counter)
    assert outer.poll(0) == []


@contract
def test_a_waiting_epoll_sees_what_another_thread_registers():
    epoll = system.epoll()
    counter = system.eventfd()
    system.eventfd_write(counter, 1)
    started(epoll.register, counter, POLLIN)
    assert epoll.poll(TIMEOUT_S) == [(counter, POLLIN)]


# --- threads ----------------------------------------------------------------------------------------------------------


@contract
def test_a_lock_excludes_and_any_thread_releases_it():
    lock = system.Lock()
    assert lock.acquire() and lock.locked() and not lock.acquire(False) and not lock.acquire(timeout=BRIEF_S)
    started(lock.release)
    assert lock.acquire(timeout=TIMEOUT_S)
    lock.release()
    with pytest.raises(RuntimeError):
        lock.release()


@contract
def test_a_reentrant_lock_belongs_to_its_thread():
    lock = system.RLock()
    got = []
    with lock:
        with lock:
            pass
        started(lambda: got.append(lock.acquire(False))).join()
    started(lambda: got.append(lock.acquire(False))).join()
    assert got == [False, True]
    with pytest.raises(RuntimeError):
        lock.release()


@contract
def test_events_queues_timers_and_joins():
    event = system.Event()
    items = system.SimpleQueue()
    thread = started(lambda: (event.wait(), items.put(system.current_thread() is system.main_thread())))
    thread.join(BRIEF_S)
    assert thread.is_alive() and not event.wait(BRIEF_S)
    with pytest.raises(queue.Empty):
        items.get(timeout=BRIEF_S)
    began = system.monotonic()
    system.Timer(BRIEF_S, event.set).start()
    assert items.get(timeout=TIMEOUT_S) is False and system.monotonic() - began >= BRIEF_S
    thread.join()
    assert not thread.is_alive()


@contract
def test_each_thread_has_its_own_running_task_of_asyncio():
    first_runs = system.Event()
    second_has_run = system.Event()

    async def first():
        task = asyncio.current_task()
        first_runs.set()
        assert second_has_run.wait(TIMEOUT_S) and asyncio.current_task() is task

    async def second():
        second_has_run.set()

    thread = started(lambda: (first_runs.wait(), asyncio.new_event_loop().run_until_complete(second())))
    asyncio.new_event_loop().run_until_complete(first())
    thread.join()


@contract
def test_trio_starts_threads():
    assert trio.run(trio.to_thread.run_sync, system.get_ident) != system.get_ident()


# --- signals and processes --------------------------------------------------------------------------------------------


class InterruptedByTestError(Exception):
    pass


def interrupt(signum, frame):
    raise InterruptedByTestError


def signal_the_main_thread():
    system.pthread_kill(system.main_thread().ident, signal.SIGUSR1)


@contract
def test_a_handler_that_raises_interrupts_blocking_calls():
    system.set_signal_handler(signal.SIGUSR1, interrupt)
    lock, (one, _other) = system.Lock(), system.socketpair()
    lock.acquire()
    one.settimeout(1.0)
    for block in (partial(system.sleep, 1.0), partial(lock.acquire, timeout=1.0), partial(one.recv, 1)):
        with pytest.raises(InterruptedByTestError):
            system.Timer(BRIEF_S, signal_the_main_thread).start()
            for _ in range(int(TIMEOUT_S)):
                block()


@contract
def test_sleep_goes_on_after_a_handler_that_returns():
    handled = system.SimpleQueue()
    system.set_signal_handler(signal.SIGUSR1, lambda signum, frame: handled.put(system.get_ident()))
    began = system.monotonic()
    system.Timer(BRIEF_S, signal_the_main_thread).start()
    system.sleep(4 * BRIEF_S)
    assert system.monotonic() - began >= 4 * BRIEF_S and handled.get(timeout=TIMEOUT_S) == system.get_ident()


@contract
def test_a_blocked_signal_is_delivered_once_when_it_is_unblocked():
    handled, (reader, writer) = [], system.pipe2(os.O_NONBLOCK)
    system.set_signal_handler(signal.SIGUSR1, lambda signum, frame: handled.append(signum))
    system.set_wakeup_fd(writer)
    system.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    signal_the_main_thread()
    signal_the_main_thread()
    assert not events(reader, POLLIN, BRIEF_S) and handled == []
    system.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
    assert handled == [signal.SIGUSR1] and system.read(reader, 10) == bytes([signal.SIGUSR1])


def forked(body):
    """A child whose exit code is what the body returns."""

    def child():
        code = 99
        try:
            code = body()
        except Exception:
            pass
        system.exit_now(code)

    return system.fork(child)


def exit_code(pid):
    return os.waitstatus_to_exitcode(system.waitpid(pid, 0)[1])


@contract
def test_a_child_inherits_descriptors_and_is_reaped_once():
    parent, (reader, writer) = system.getpid(), system.pipe2(0)
    pid = forked(lambda: system.write(writer, b"%d" % system.getppid()) and 7)
    system.close(writer)
    assert [system.read(reader, 20), system.read(reader, 20)] == [b"%d" % parent, b""]
    assert exit_code(pid) == 7 and system.exited_child() == 0
    assert error_of(system.waitpid, pid, 0) == errno.ECHILD


@contract
def test_a_killed_child_is_a_zombie_until_it_is_reaped():
    reader, writer = system.pipe2(os.O_NONBLOCK)
    system.set_signal_handler(signal.SIGCHLD, lambda signum, frame: None)
    system.set_wakeup_fd(writer)
    pid = forked(partial(system.sleep, TIMEOUT_S))
    assert system.exited_child() == 0 and system.waitpid(pid, os.WNOHANG) == (0, 0)
    system.kill(pid, 0)
    system.kill(pid, signal.SIGKILL)
    wait_for(reader, POLLIN)
    assert system.exited_child() == system.exited_child() == pid
    system.kill(pid, 0)
    assert exit_code(pid) == -signal.SIGKILL


@contract
def test_a_signal_reaches_the_whole_process_group():
    system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
    pids = [forked(partial(system.sleep, TIMEOUT_S)) for _ in range(2)]
    for pid in pids:
        system.setpgid(pid, pids[0])
    system.killpg(pids[0], signal.SIGTERM)
    assert [exit_code(pid) for pid in pids] == [-signal.SIGTERM] * 2


@contract
def test_a_child_can_ask_to_die_with_its_parent():
    reader, writer = system.pipe2(0)

    def grandchild():
        system.set_parent_death_signal(signal.SIGKILL)
        system.write(writer, b"ready")
        system.sleep(2 * TIMEOUT_S)

    pid = forked(lambda: (forked(grandchild), system.sleep(TIMEOUT_S)))
    system.close(writer)
    assert system.read(reader, 10) == b"ready"
    system.kill(pid, signal.SIGKILL)
    wait_for(reader, POLLHUP)
    assert exit_code(pid) == -signal.SIGKILL
