"""Submits a client's tasks and actor calls, under the ids that the client has chosen.

Role: shell, in the thread that handles the client's messages. Methods are called without the runtime's lock.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ftray.base import system
from ftray.base.ids import HANDLE_INDEX, return_id, return_ids
from ftray.base.wire.messages import DYNAMIC
from ftray.features.core import Core
from ftray.operations.client.proxy.results import Results
from ftray.operations.client.transport import messages as m
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.dispatch import ClassQueue
from ftray.owner.tasks.records import FunctionInfo, TaskRecord


class _Code(NamedTuple):
    exports: list[Any]
    """What keeps the function in the GCS, once for each export of the client."""
    variants: dict[object, FunctionInfo]
    """The measurements of its tasks, which outlive their templates."""


class Submissions:
    def __init__(self, core: Core, results: Results) -> None:
        self._core = core
        self._results = results
        self._code: dict[bytes, _Code] = {}
        self._templates: dict[int, tuple[m.Template, FunctionInfo, ClassQueue | None]] = {}

    def on_export(self, message: m.Export, payload: m.Payload) -> None:
        functions = self._core.functions
        with self._core.runtime.lock:
            export = functions.held.add(message.function_id, len(payload)) if message.droppable else None
        functions.publish(message.function_id, message.name, bytes(payload), holds=export is not None)
        self._code.setdefault(message.function_id, _Code([], {})).exports.append(export)

    def on_drop_code(self, message: m.DropCode, payload: m.Payload) -> None:
        self._templates.clear()
        for function_id in message.function_ids:
            exports = self._code[function_id].exports
            exports.pop()
            if not exports:
                del self._code[function_id]

    def on_template(self, template: m.Template, payload: m.Payload) -> None:
        info = FunctionInfo(template.function_id, template.own_name, template.name)
        info.first_site = template.first_site
        cls = None
        if template.scheduling is not None:
            cls = self._class_of(template.scheduling, template.name)
            code = self._code[template.function_id]
            info.export = code.exports[0]
            if len(code.variants) >= m.TEMPLATES_MAX:
                code.variants.clear()
            info = code.variants.setdefault(template.variant, info).named(template.name)
        self._templates[template.slot] = template, info, cls

    def _class_of(self, wanted: m.SchedulingClass, name: str) -> ClassQueue:
        core = self._core
        dispatcher = core.submitter.dispatcher
        with core.runtime.lock:
            cls = dispatcher.class_for(("client", wanted.class_id), wanted.resources, name, wanted.retriable)
            cls.environment = wanted.environment
            cls.spread = wanted.spread
            cls.where = wanted.where
            cls.want_max = wanted.want_max
            cls.workers_max = wanted.workers_max
            if wanted.lists_workers and cls.workers is None:
                cls.workers = {}
            if wanted.group and not cls.group:
                cls.group = wanted.group
                core.groups.use(cls)
            if wanted.shares_leases is not None:
                dispatcher.join_siblings(cls, wanted.shares_leases)
        return cls

    def _calls_of(self, callee: m.Callee) -> ActorCalls:
        """Does what the construction of a handle does in a driver."""
        actors = self._core.actors
        with self._core.runtime.lock:
            calls = actors.watch(callee.actor_id, callee.class_name)
            calls.out_of_order = callee.out_of_order
            calls.pending_max = callee.pending_max
            calls.inflight_max = callee.inflight_max
            if callee.is_durable:
                actors.mark_durable(calls)
        return calls

    def submit(self, message: m.Submit, payload: m.Payload) -> None:
        """Raises PendingCallsLimitExceeded."""
        core = self._core
        template, info, cls = self._templates[message.slot]
        task_id = message.task_id
        count = template.num_returns
        task = TaskRecord(
            task_id,
            info,
            count,
            template.retries,
            template.options,
            message.pinned_ids,
            deps=message.deps,
            cls=cls,
            solo=template.solo,
            node_retries_left=template.node_retries,
            created_s=system.wall_time(),
        )
        if template.callee is None:
            task.slices = template.slices
            core.submitter.submit(task, bytes(payload))
        else:
            task.method = template.method
            task.idempotency_key = message.idempotency_key
            core.actors.submit(self._calls_of(template.callee), task, bytes(payload))
        with core.runtime.lock:
            if count >= 0 or count == DYNAMIC:
                for object_id in return_ids(task_id, 1 if count == DYNAMIC else count):
                    self._results.adopt(object_id, info)
            else:
                record = core.streams.records[task_id]
                self._results.adopt(return_id(task_id, HANDLE_INDEX), reports=False)
                self._results.adopt(record.completion_id)
                self._results.follow(record)
