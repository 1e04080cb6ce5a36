"""The core behind a client's API.

Role: wiring. As in local mode, it is a normal `Core` with other components, so the API, its checks and its libraries
are those of a driver. It also begins and ends the session.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from ftray.base.ids import driver_prefix, task_id_of
from ftray.base.serialization.codec import set_default_ref_loader
from ftray.base.serialization.errors import load_task_error
from ftray.driver import joining
from ftray.driver.job_outcome import job_failed
from ftray.driver.output import OutputPrinter
from ftray.exceptions import ClientDisconnectedError, FtrayError
from ftray.features.core import Core
from ftray.features.current_core import get_core, set_core
from ftray.operations.client.program import operations
from ftray.operations.client.program.arguments import ClientArguments
from ftray.operations.client.program.control import ClientControl
from ftray.operations.client.program.objects import ClientObjects
from ftray.operations.client.program.runtime import ClientRuntime
from ftray.operations.client.program.streams import ClientStreams
from ftray.operations.client.program.submission import ClientActors, ClientCanceller, ClientFunctions, ClientSubmitter
from ftray.operations.client.transport import messages as m
from ftray.operations.client.transport.dialling import Dialler
from ftray.owner.references.table import Forgot
from ftray.owner.shell.owner import Parts
from ftray.owner.shell.runtime import fork_guard, interrupts, log_delivery
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.owner.tasks.streams import StreamRecord

log = logging.getLogger("ftray.worker")


ANSWER_WAIT_S = 5.0
"""How long a further `init` waits to hear of the session. It exceeds the pause between attempts to reconnect."""
LEAVE_WAIT_S = 5.0
"""How long `shutdown` waits for a proxy that takes nothing more."""
PARTS = Parts(ClientFunctions, ClientObjects, ClientStreams, ClientSubmitter, ClientActors, ClientCanceller)


class ClientCore(Core):
    """A `Core` whose objects and tasks belong to a proxy on the cluster."""

    is_client = True
    runtime: ClientRuntime
    objects: ClientObjects
    arguments: ClientArguments
    submitter: ClientSubmitter
    actors: ClientActors
    streams: ClientStreams

    def __init__(self, dialler: Dialler, log_to_driver: bool) -> None:
        runtime = ClientRuntime(self, dialler, self.fail_all)
        self.printer = OutputPrinter() if log_to_driver else None
        super().__init__(runtime, ClientControl(runtime), PARTS, self.printer)
        self.round_trip_us = dialler.round_trip_s * 1e6
        self.peers.absent = True
        self.arguments = ClientArguments(self.objects)
        self._opened = Answer()
        self._ended = Answer()
        self._is_leaving = False
        runtime.proxy.handlers |= {
            m.Opened: self._on_opened,
            m.Resolved: self.objects.on_report,
            m.Stored: self.objects.on_report,
            m.Fetched: self.objects.on_fetched,
            m.Items: self.streams.on_items,
            m.Output: self._on_output,
            m.Logged: self._on_logged,
            m.Ended: self._on_ended,
            m.Rotated: lambda message, payload: dialler.on_rotated(message.record),
        }

    def __reduce__(self) -> tuple[Any, ...]:
        """As the argument of a function that the proxy runs, this core stands for the proxy's."""
        return get_core, ()

    def on_cluster[T](self, function: Callable[..., T], *arguments: object) -> T:
        result: T = self.runtime.proxy.call(function, *arguments)
        return result

    def _on_output(self, message: m.Output, payload: m.Payload) -> None:
        if self.printer is not None:
            self.printer(message.lines)

    def _on_logged(self, message: m.Logged, payload: m.Payload) -> None:
        logger = logging.getLogger(message.logger) if message.logger in log_delivery.LOGGERS else log
        logger.log(message.level, "%s", message.text)

    # --- the runtime's hooks ------------------------------------------------------------------------------------------

    def run_effects(self) -> None:
        table = self.runtime.table
        while table.effects:
            forgotten = {each.object_id: each.entry for each in table.take_effects() if isinstance(each, Forgot)}
            self.objects.on_forgotten(forgotten)
            for object_id, entry in forgotten.items():
                if isinstance(entry.task, StreamRecord):
                    self.streams.on_freed(object_id, entry.task)
                elif object_id in self.actors.handles:
                    self.actors.forget(task_id_of(object_id))

    def send_demands(self) -> None:
        self.objects.send_requests()

    def awaits_finalisers(self) -> bool:
        return bool(self.functions.held.dropped)

    def tick(self) -> bool:
        self.arguments.tick()
        if dropped := self.functions.held.dropped:
            self.submitter.drop_code([dropped.popleft() for _ in range(len(dropped))])
        return False

    # --- the session --------------------------------------------------------------------------------------------------

    def connect(self, sock: Any, runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
        """Starts the session on a connection to a new proxy, and describes that one's node. Raises FtrayError."""
        runtime = self.runtime
        runtime.proxy.channel.attach(sock)
        try:
            runtime.start_loop(runtime.proxy)
            block(runtime.reactor, self._opened.waiter, None)
            if self._opened.error is not None:
                raise self._opened.error
            set_default_ref_loader(self.objects.ref_loader(None))
            set_core(self)
            fork_guard.install()
            log_delivery.install()
            interrupts.install(runtime.run_in_loop, runtime.inside)
            joining.set_job_environment(self, runtime_env, own_node=False)
        except BaseException:
            self.leave(None)
            raise
        node: dict[str, Any] = self._opened.message.node
        return node

    def _on_opened(self, opened: m.Opened, payload: m.Payload) -> None:
        runtime = self.runtime
        runtime.worker_id = opened.worker_id
        runtime.endpoint = opened.endpoint
        runtime.job_id = opened.job_id
        runtime.namespace = opened.namespace
        runtime.node_id = runtime.proxy.dialler.node_id = bytes.fromhex(opened.node["node_id"])
        runtime.root_context = TaskContext(driver_prefix(opened.job_id, opened.worker_id), b"")
        self.adopt_config(opened.config)
        runtime.proxy.channel.stream.grace_ms = opened.config.client_grace_ms
        self.gcs.set_endpoints(opened.node["gcs_endpoints"])
        self._opened.give(opened)

    def await_proxy(self) -> None:
        """Waits briefly until the proxy answers or is known to be gone. Only a new connection shows the latter."""
        answer = Answer()
        with self.runtime.lock:
            self.runtime.proxy.request(answer.give, operations.ping)
        block(self.runtime.reactor, answer.waiter, ANSWER_WAIT_S)

    def _on_ended(self, ended: m.Ended, payload: m.Payload) -> None:
        if payload and isinstance(error := load_task_error(payload), FtrayError):
            self.fail_all(error)
        else:
            self.fail_all(FtrayError(ended.reason) if self._is_leaving else ClientDisconnectedError(ended.reason))

    def fail_all(self, error: Exception) -> None:
        if self.runtime.closed:
            return
        super().fail_all(error)
        if isinstance(error, ClientDisconnectedError):
            self.runtime.close_reason = error.reason
        self.objects.fail_fetches()
        self._opened.fail(error)
        self._ended.give(None)

    def leave(self, failure: BaseException | None) -> None:
        """Ends the session, after the proxy has got all earlier calls. `failure` is what has ended the program."""
        runtime = self.runtime
        set_core(None)
        try:
            if not runtime.closed:
                self._say_goodbye(failure)
        finally:
            with runtime.lock:
                self.fail_all(FtrayError("ftray.shutdown() was called"))
            self.stop_loop()
            interrupts.uninstall()
            set_default_ref_loader(None)

    def _say_goodbye(self, failure: BaseException | None) -> None:
        runtime = self.runtime
        stream = runtime.proxy.channel.stream
        if failure is not None:
            runtime.tell(operations.record_outcome, job_failed(runtime, failure))
        with runtime.lock:
            self._is_leaving = True
            runtime.process_releases()
            self.objects.report_read_errors(runtime.entries)
            runtime.proxy.send(m.Leave())
            end = stream.written
        acknowledged = -1
        while acknowledged < min(stream.acknowledged, end):
            acknowledged = stream.acknowledged
            if block(runtime.reactor, self._ended.waiter, LEAVE_WAIT_S):
                return
        if acknowledged < end:
            log.warning(
                "the cluster has not heard of ftray.shutdown(), nor perhaps of the last calls. It keeps this job until "
                "the grace time is over, or until `ftray job stop %s`",
                runtime.job_id.hex(),
            )
