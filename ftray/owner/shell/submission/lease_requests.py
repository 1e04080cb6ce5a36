"""Reports lease demand to the raylet, and handles the demand that the cluster cannot meet.

Role: shell around `tasks/dispatch.py`, under the runtime's lock. The tasks of an infeasible class fail after
`infeasible_timeout_ms`, unless they wait for a placement group or for the replacement of a lost node.
"""

from __future__ import annotations

import contextlib
import logging

from ftray.base.ids import group_of_resource, short
from ftray.base.wire.messages import LeaseDemand, LeaseEnvironmentFailed, LeaseInfeasible, ReturnLeases
from ftray.base.wire.node_messages import AvoidNode
from ftray.base.wire.store_messages import RemoteLocation, TasksThrottled
from ftray.base.wire.task_reports import amounts
from ftray.exceptions import RuntimeEnvSetupError, TaskUnschedulableError
from ftray.owner.references.objects import IN_STORE
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.dispatch import HANDOVER_MS, ClassQueue, Lease
from ftray.owner.tasks.effects import (
    LeaseChanges,
    ReturnIdleSoon,
)

log = logging.getLogger("ftray.worker")

NEAR_BYTES = 1 << 20
"""Remote arguments smaller than this do not affect where a task runs."""
GROUP_NOT_READY = "its placement group is not ready yet"
ENTRYPOINT_OPTIONS = {"CPU": "entrypoint_num_cpus", "GPU": "entrypoint_num_gpus", "memory": "entrypoint_memory"}


def _needs_only_group_resources(cls: ClassQueue) -> bool:
    """Whether a class needs only placement group resources, which were checked at the call. If no node seems to have
    them, the resource reports are stale."""
    return bool(cls.group) and all(map(group_of_resource, cls.resources))


class AwaitedNode(str):
    """The reason why a class is infeasible, if its tasks wait for the replacement of a lost node."""


class LeaseRequests:
    """The owner's side of the lease protocol."""

    def __init__(
        self, runtime: Runtime, raylet: RayletClient, objects: ObjectAccess, tasks: TaskManager, groups: GroupWatcher
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._objects = objects
        self._dispatcher = runtime.state.dispatcher
        self._tasks = tasks
        self._reconstruction = runtime.state.reconstruction
        self._groups = groups
        self.infeasible_classes: dict[int, str] = {}
        """Class id -> why no node can run its tasks."""
        self.entrypoint_resources: dict[str, float] = {}
        """In the driver of a submitted job: the resources that the job's entrypoint holds."""
        self.throttled_names: tuple[str, ...] = ()
        """The throttled functions, as last reported to the raylet."""

    def send(self, changes: LeaseChanges) -> None:
        """Sends changed demands and returned leases to the raylet, at once."""
        dispatcher = self._dispatcher
        raylet = self._raylet
        dispatcher.report_lagging()
        self._groups.fail_removed(changes.demands.values())
        dispatcher.on_changes_taken()
        for cls in changes.demands.values():
            self._send_demand(cls)
        if changes.returns:
            self._runtime.features.on_leases_returned(changes.returns)
            raylet.send(ReturnLeases(tuple(changes.returns)))
        if changes.shrunk:
            raylet.send(ReturnLeases((), changes.shrunk))
        if len(dispatcher.by_id) > dispatcher.classes_max:
            for class_id in dispatcher.forget_idle():
                self.infeasible_classes.pop(class_id, None)
                raylet.send(LeaseDemand(class_id, 0, last=True))
        if raylet.link is not None and raylet.link.dirty:
            raylet.link.flush()

    def return_idle_soon(self, effect: ReturnIdleSoon) -> None:
        self._runtime.reactor.call_later(HANDOVER_MS, self._return_idle)

    def _return_idle(self) -> None:
        if not self._runtime.closed:
            self._dispatcher.return_idle()
            self._runtime.dispatch()

    def _send_demand(self, cls: ClassQueue) -> None:
        cls.sent_want = cls.want
        self._runtime.features.on_leases_requested(cls.name, cls.want)
        self._raylet.note_exit_reports()
        self._raylet.send(
            LeaseDemand(
                cls.class_id,
                cls.want,
                None if cls.declared else cls.resources,
                cls.next_name,
                "" if cls.declared else cls.environment,
                cls.retriable,
                cls.prefer,
                cls.spread,
                self._next_arguments(cls) if cls.queue and self._reconstruction.enabled else {},
                None if cls.declared else cls.where,
                False,
                cls.failed_on,
                cls.excluded,
                cls.priority,
                cls.heap_bytes,
                cls.run_ms,
                0 if cls.leases or not cls.want else cls.backlog,
            )
        )
        cls.declared = True

    def _next_arguments(self, cls: ClassQueue) -> dict[bytes, RemoteLocation]:
        """The stored arguments of the task that gets the next lease, if they are worth prefetching."""
        found = {}
        for position, object_id in cls.queue[0].deps:
            entry = self._runtime.entries[object_id]
            if entry.state is IN_STORE and not isinstance(position, tuple):
                found[entry.value.value_id(object_id)] = self._objects.locate(entry)
        return found if sum(each.size for each in found.values()) >= NEAR_BYTES else {}

    def report_throttled(self) -> None:
        """Tells the raylet which functions backpressure holds back, if that has changed."""
        names = self._dispatcher.backpressure.throttled_names()
        link = self._raylet.link
        if names != self.throttled_names and link is not None:
            link.send(TasksThrottled(names))
        self.throttled_names = names

    def avoid_node(self, node_id: bytes, reason: str) -> None:
        """Reports a node on which tasks keep failing, so that it gets no leases for a while."""
        log.warning(
            "node %s is avoided for %g s: %s", short(node_id), self._runtime.config.node_avoid_ms / 1000, reason
        )
        self._raylet.send(AvoidNode(node_id, reason))

    def describe_worker(self, lease: Lease) -> str:
        suspect = lease.node_id in self._reconstruction.suspects
        return f"worker pid {lease.pid}" + (f" of node {short(lease.node_id)}, which is unreachable" if suspect else "")

    def describe_queue(self, cls: ClassQueue) -> str:
        """Says which lease the queued tasks of a class wait for, and why it has not come if that is known."""
        why = GROUP_NOT_READY if cls.awaits_group else self.infeasible_classes.get(cls.class_id)
        needs = amounts(cls.resources.items())
        if cls.heap_bytes:
            needs += f" with {cls.heap_bytes >> 20:,} MiB of free memory, as measured"
        if not why and (held := [name for name in cls.resources if self.entrypoint_resources.get(name)]):
            option = ENTRYPOINT_OPTIONS.get(held[0], "entrypoint_resources")
            why = (
                f"this job's entrypoint keeps the {self.entrypoint_resources[held[0]]:g} {held[0]} of its {option} "
                "while it waits; if entrypoints hold all of that resource, stop a job and submit it with less"
            )
        return f"queued for a lease of {needs}" + (f" ({why})" if why else "")

    def lacks_machines(self) -> bool:
        """Whether a ready task fits no live node. Those of placement groups wait for their group instead."""
        by_id = self._dispatcher.by_id
        return any((cls := by_id.get(x)) is not None and cls.queue and not cls.group for x in self.infeasible_classes)

    def on_infeasible(self, message: LeaseInfeasible) -> None:
        """No node can run this class: warns now, and fails its tasks if that persists."""
        self._on_infeasible(message)
        self._tasks.costs.review_wait()

    def _on_infeasible(self, message: LeaseInfeasible) -> None:
        cls = self._dispatcher.by_id.get(message.class_id)
        if cls is None:
            return
        if cls.speculative:
            for backup in self._dispatcher.withdraw(cls.class_id):
                self._runtime.state.backups.lose(backup)
            self._runtime.dispatch()
            return
        if not message.missing:
            self.infeasible_classes.pop(message.class_id, None)
            return
        if _needs_only_group_resources(cls) or not self._groups.is_created(cls):
            self.infeasible_classes[message.class_id] = GROUP_NOT_READY
            return
        if message.waits and not cls.size and not cls.leases:  # The lost node had only idle leases.
            self._dispatcher.lower_demand(cls)
            self._runtime.run_effects()
            return
        if message.waits:
            if message.missing not in self.infeasible_classes.values():
                log.warning("%s %s", cls.next_name, message.missing)
            self.infeasible_classes[message.class_id] = AwaitedNode(message.missing)
            return
        if message.class_id not in self.infeasible_classes and not message.never:
            log.warning(
                "%s cannot be scheduled: %s. It fails in %.1f s unless a node that fits joins.",
                cls.next_name,
                message.missing,
                self._runtime.config.infeasible_timeout_ms / 1000.0,
            )
        self.infeasible_classes[message.class_id] = message.missing
        self.fail_if_still_infeasible(cls, 0 if message.never else self._runtime.config.infeasible_timeout_ms)
        self._dispatcher.on_infeasible(cls)
        self._runtime.run_effects()

    def fail_if_still_infeasible(self, cls: ClassQueue, after_ms: float) -> None:
        missing = self.infeasible_classes[cls.class_id]
        if _needs_only_group_resources(cls) or isinstance(missing, AwaitedNode):
            return

        def fail() -> None:
            if self.infeasible_classes.get(cls.class_id) is not missing or cls.leases:
                return  # a suitable node has joined
            if not self._groups.is_created(cls):
                return  # it has lost bundles, which will be rescheduled
            why = missing
            if after_ms and not cls.group:
                with contextlib.suppress(OSError):  # The import needs a descriptor.
                    from ftray.gcs.state.lost_resources import never_fitted  # few programs need it

                    why = never_fitted(missing, after_ms)
            for task in self._dispatcher.withdraw(cls.class_id):
                error = TaskUnschedulableError(f"{task.function.name} cannot be scheduled: {why}")
                self._tasks.fail(task, error)
            self._tasks.costs.review_wait()
            self._runtime.dispatch()

        self._runtime.reactor.call_later(after_ms, fail)

    def on_group_created(self, cls: ClassQueue) -> None:
        """All bundles of a placement group are placed: a class that is infeasible now will stay so."""
        if _needs_only_group_resources(cls):
            self.infeasible_classes.pop(cls.class_id, None)
        elif cls.class_id in self.infeasible_classes:
            self.infeasible_classes[cls.class_id] = "no bundle of its placement group has the required resources"
            self.fail_if_still_infeasible(cls, self._runtime.config.infeasible_timeout_ms)

    def on_environment_failed(self, message: LeaseEnvironmentFailed) -> None:
        """The node cannot set up a class's runtime environment: waiting tasks fail, and later ones try again."""
        cls = self._dispatcher.by_id.get(message.class_id)
        if cls is None:
            return
        tasks = self._dispatcher.withdraw(message.class_id)
        if not tasks:
            log.warning("the runtime environment of %s could not be set up: %s", cls.name, message.error)
        for task in tasks:
            name = task.function.name
            if message.lacks_workers:
                self._tasks.fail(task, TaskUnschedulableError(f"no healthy node can run {name}; {message.error}"))
            else:
                text = f"the runtime environment of {name} could not be set up: {message.error}"
                self._tasks.fail(task, RuntimeEnvSetupError(text))
        self._runtime.dispatch()
