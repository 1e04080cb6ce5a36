"""ftray's exceptions, each with its cause and remedy.

Role: leaf. One hierarchy under `FtrayError`. An error also derives from the matching built-in type, if there is one
(`TimeoutError`, `ConnectionError`, `RuntimeError`, `TypeError`). Errors from a process death carry a `DeathCause`, so
users need not search logs. Ray's names are aliases at the end.

Rules: every class can be constructed without arguments, and keeps its attributes when pickled, because `_rebuild` does
not run `__init__`. The first paragraph of a class's docstring is its run-time message, so the two cannot differ.
Identifiers in errors are hex strings, for readability.
"""

from __future__ import annotations

import copyreg
import os
import types
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, cast
from weakref import WeakValueDictionary

CHAOS_VARIABLE = "FTRAY_CHAOS_RUN"
"""Set in the processes of a cluster that the chaos harness injects faults into."""
_HEAP_TYPE = 1 << 9  # in `type.__flags__` of classes made by a class statement, as opposed to those written in C

_LINUX_SIGNALS = {
    1: "HUP", 2: "INT", 3: "QUIT", 4: "ILL", 5: "TRAP", 6: "ABRT", 7: "BUS", 8: "FPE", 9: "KILL", 10: "USR1",
    11: "SEGV", 12: "USR2", 13: "PIPE", 14: "ALRM", 15: "TERM", 16: "STKFLT", 17: "CHLD", 18: "CONT", 19: "STOP",
    20: "TSTP", 21: "TTIN", 22: "TTOU", 23: "URG", 24: "XCPU", 25: "XFSZ", 26: "VTALRM", 27: "PROF", 28: "WINCH",
    29: "IO", 30: "PWR", 31: "SYS", 34: "RTMIN", 64: "RTMAX",
}  # fmt: skip
"""The signals of the nodes. The system of a client may number its own differently."""


def _short(identifier: str) -> str:
    return identifier[:12]


def _short_task(identifier: str) -> str:
    """The tasks and actors of one owner differ only in the last eight digits of their ids."""
    return _short(identifier) + (f"..{identifier[-8:]}" if len(identifier) == 32 else "")


def _sentence(text: str) -> str:
    text = text.strip()
    return text if not text or text[-1] in ".!?:" else text + "."


def _rebuild(
    cls: type[BaseException], args: tuple[Any, ...], state: dict[str, Any], cause: BaseException | None = None
) -> BaseException:
    error = cls.__new__(cls)
    error.args = args
    error.__dict__.update(state)
    if cause is not None:
        error.__cause__ = cause
    return error


STATE_LOST = "the state of the durable actor"
"""Begins the error of one that finds no state. Its callers then do not blame its constructor."""


class FtrayError(Exception):
    """Base of all errors of ftray. Catch it to separate runtime failures from application errors."""

    says: ClassVar[str] = "ftray failed"
    """The cause and remedy: the first paragraph of the class's docstring, shown in the message."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        doc = cls.__dict__.get("__doc__") or cls.__name__  # no docstrings under `python -OO`
        cls.says = " ".join(doc.partition("\n\n")[0].split())

    def __init__(self, message: str = "", *, error_message: str | None = None) -> None:
        """`error_message` is Ray's name for `message`."""
        super().__init__(message or error_message or self.says)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.args, self.__dict__)

    def __copy__(self) -> BaseException:
        """Has no traceback, also if tblib has registered its reducer."""
        make, args = self.__reduce__()
        return cast(BaseException, make(*args))


# --- process deaths -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DeathCause:
    """How a process died. `exit_code` and `signal` are None when unknown; `what` is the task or actor method it ran."""

    node_id: str = ""
    """Hex."""
    pid: int = 0
    worker_id: str = ""
    """Hex."""
    exit_code: int | None = None
    signal: int | None = None
    what: str = ""
    stderr_tail: Sequence[str] = ()
    """The last lines of its stderr, oldest first; kept as a tuple."""
    reason: str = ""
    """The cause beyond the exit status, such as "killed by the memory monitor"."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "stderr_tail", tuple(self.stderr_tail))

    def signal_name(self) -> str:
        """`SIGKILL` for 9; `signal 99` for a number without a name; empty when no signal is known."""
        if self.signal is None:
            return ""
        name = _LINUX_SIGNALS.get(self.signal)
        return f"SIG{name}" if name else f"signal {self.signal}"

    def describe(self, who: str = "worker") -> str:
        """One sentence with the process, node, cause and task, followed by the last lines of stderr."""
        who += f" {_short(self.worker_id)}" if self.worker_id else ""
        who += f" (pid {self.pid})" if self.pid else ""
        who += f" on node {_short(self.node_id)}" if self.node_id else ""
        if self.signal is not None:
            how = f"was killed by {self.signal_name()}"
        elif self.exit_code is not None:
            how = f"exited with code {self.exit_code}"
        else:
            how = "died"
        doing = f" while running {self.what}" if self.what else ""
        text = _sentence(f"{who} {how}{doing}" + (f": {self.reason}" if self.reason else ""))
        if self.stderr_tail:
            text += "\n  Last lines of its stderr:\n" + "\n".join(f"    {line}" for line in self.stderr_tail)
        return text

    def advice(self) -> str:
        """The remedy for this kind of death; empty if there is none."""
        name = self.signal_name()
        if name == "SIGKILL" and not self.reason and CHAOS_VARIABLE in os.environ:
            return "ftray's chaos harness is injecting faults, and kills with SIGKILL."
        if name == "SIGKILL" and not self.reason:
            return "SIGKILL comes from outside, often from the kernel's out-of-memory killer: see `dmesg`."
        if name in ("SIGSEGV", "SIGBUS", "SIGABRT", "SIGILL", "SIGFPE"):
            return f"{name} is a crash in native code: `faulthandler` shows the location."
        if self.exit_code is not None and self.signal is None:
            return "The process exited on its own: look for `sys.exit`, `os._exit` or a fatal error in its code."
        return ""


class _DeathError(FtrayError):
    """Base of errors that stem from a process's death."""

    who: ClassVar[str] = "worker"

    def __init__(self, cause: DeathCause | str | None = None) -> None:
        self.death = cause if isinstance(cause, DeathCause) else None
        self.reason = cause if isinstance(cause, str) else ""
        lines = [_sentence(self.reason), self.says]
        if self.death is not None:
            lines = [f"The {self.death.describe(self.who)}", self.death.advice(), self.says]
        super().__init__("\n".join(line for line in lines if line))


class WorkerCrashedError(_DeathError):
    """The worker died while it ran the task. If the cause is transient, raise the task's `max_retries`.

    Attributes of all process-death errors: `death` is the cause if known; otherwise `reason` is a text.
    """


class OutOfMemoryError(_DeathError):
    """The worker was killed because the node was low on memory. Request `memory=`, or run fewer tasks at a time."""

    message = property(str)


class NodeDiedError(_DeathError):
    """The node is dead. `ftray status` shows the live nodes; tasks are retried there within their retry budgets."""

    who = "node process"
    message = property(str)


class LocalRayletDiedError(NodeDiedError):
    """This program's node is dead, or its cluster was stopped or replaced. Call `ftray.init()` for a new session."""


class ClientDisconnectedError(LocalRayletDiedError, ConnectionError):
    """The session of this client has ended, and the cluster frees its objects, tasks and actors. Call
    `ftray.shutdown()`, then `ftray.init(...)` for a new one."""


# --- tasks ----------------------------------------------------------------------------------------------------------


class UserCodeException(FtrayError):
    """User code raised. This is the base of `TaskError`, and libraries raise it `from` an error of their user's code;
    `retry_exceptions` then also applies to that cause."""


class TaskError(UserCodeException):
    """A task or actor method raised. Fix what the remote traceback shows, or allow retries with `retry_exceptions=`.

    Attributes: `function_name`; `traceback_str`, the traceback in the worker; `cause`, the exception that was raised
    (chained as `__cause__` too), None when unknown; `pid`; `node_id` (hex). The error from `get` is also an instance of
    the user's exception type: see `as_instance_of_cause`.
    """

    def __init__(
        self,
        function_name: str = "",
        traceback_str: str = "",
        cause: BaseException | None = None,
        pid: int = 0,
        node_id: str = "",
        *,
        proctitle: str | None = None,
        ip: str | None = None,
        actor_repr: str | None = None,
        actor_id: str | None = None,
    ) -> None:
        """The keyword-only arguments are Ray's, and are not kept."""
        super().__init__(f"{function_name or 'a task'} failed")
        self.function_name = function_name
        self.traceback_str = traceback_str
        self.cause = cause
        self.pid = pid
        self.node_id = node_id
        self.__cause__ = cause

    def __str__(self) -> str:
        own = TaskError._fields(self)
        name = own.get("function_name")
        text = own.get("traceback_str", "")
        places = [f"pid {own['pid']}"] if own.get("pid") else []
        places += [f"node {_short(own['node_id'])}"] if own.get("node_id") else []
        head = f"{name or 'a task'} failed" + (f" ({', '.join(places)})" if places else "")
        return head + (f", remote traceback:\n{text.rstrip()}" if text else "")

    @staticmethod
    def _fields(error: BaseException) -> dict[str, Any]:
        # Bypass any custom attribute access in the user's type, which a subclass may mix in.
        fields: dict[str, Any] = BaseException.__getattribute__(error, "__dict__")
        return fields

    def as_instance_of_cause(self) -> TaskError:
        """Returns this error as an instance of the cause's type too, so that `except ValueError` catches it. Returns
        `self` if that is not possible.

        It is `self` when there is no cause, or its type can't be mixed in: types that can't be subclassed, and
        control-flow exceptions (`SystemExit`, `KeyboardInterrupt`, `StopIteration`, cancellation), which
        would end the caller silently. It has the cause's `args`, and its other attributes are read from the cause.
        """
        cause = self.cause
        if cause is None or type(self) is not TaskError:
            return self
        try:
            return _make_dual(self, cause)
        except Exception:  # subclassing the user's type failed; the plain error is always valid
            return self

    as_instanceof_cause = as_instance_of_cause
    """Ray's name for `as_instance_of_cause`."""

    def _ftray_parts(self, cause: Any) -> tuple[Any, ...]:
        """The function and arguments that rebuild this error with the given cause."""
        state = {**TaskError._fields(self), "cause": cause}
        if _DUAL_MARK in type(self).__dict__:
            return _rebuild_dual, (self.args, state)
        return _rebuild, (type(self), self.args, state, cause)

    def __reduce__(self) -> tuple[Any, ...]:
        cause = TaskError._fields(self).get("cause")
        return TaskError._ftray_parts(self, None if cause is None else _Carried(cause))

    def __copy__(self) -> BaseException:
        make, args = TaskError._ftray_parts(self, TaskError._fields(self).get("cause"))
        return cast(BaseException, make(*args))

    def __deepcopy__(self, memo: dict[int, Any]) -> BaseException:
        """Shares the cause, since not every exception can be copied."""
        return self.__copy__()


_DUAL_MARK = "_ftray_dual"
_duals: WeakValueDictionary[type, type[TaskError]] = WeakValueDictionary()
"""Cause type -> combined class. Weak, so that a class pickled by value from `__main__` can be collected."""


def _rebuild_dual(args: tuple[Any, ...], state: dict[str, Any]) -> BaseException:
    error: Any = _rebuild(TaskError, args, state, state["cause"])
    return cast(BaseException, error.as_instance_of_cause())


def solid_base(cls: type) -> type:
    """The nearest base of `cls` written in C, which determines the memory layout and construction."""
    return next(base for base in cls.__mro__ if not base.__flags__ & _HEAP_TYPE)


def solid_args(error: BaseException) -> tuple[Any, ...]:
    """The arguments that construct this exception's solid base, regardless of its subclasses' constructors."""
    if isinstance(error, BaseExceptionGroup):  # its `args` are those of the subclass
        return BaseExceptionGroup.message.__get__(error), BaseExceptionGroup.exceptions.__get__(error)
    base: Any = solid_base(type(error))
    args: tuple[Any, ...] = base.__reduce__(error)[1]
    return args


def fields_of(error: BaseException) -> dict[str, Any]:
    """The attributes of an exception that its solid base does not set from the arguments, those in slots too."""
    base: Any = solid_base(type(error))
    state = base.__reduce__(error)[2:]
    fields: dict[str, Any] = dict(state[0] or ()) if state else {}
    if isinstance(error, BaseExceptionGroup):
        fields["args"] = BaseException.args.__get__(error)  # type: ignore[attr-defined]
    for klass in type(error).__mro__:
        if klass.__flags__ & _HEAP_TYPE:
            for name, slot in vars(klass).items():
                if isinstance(slot, types.MemberDescriptorType) and name[:2] != "__":
                    try:
                        fields[name] = slot.__get__(error)
                    except AttributeError:
                        pass  # not set
    return fields


def has_own_reducer(kind: type[BaseException]) -> bool:
    """Whether `copyreg` has a reducer for an exception. That of tblib does not count: importing Dask registers it for
    all exceptions, and it loses attributes such as `SystemExit.code`."""
    reducer = copyreg.dispatch_table.get(kind)
    return reducer is not None and getattr(reducer, "__module__", None) != "tblib.pickling_support"


class _Carried:
    """Pickles an exception inside another one, and restores it without calling its constructor.

    Pickle would call the constructor with `args`, which fails in the reader if the signature differs. A class that
    customises its pickling keeps that behaviour.
    """

    __slots__ = ("error",)

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __reduce__(self) -> tuple[Any, ...]:
        error = self.error
        kind: Any = type(error)
        base: Any = solid_base(kind)
        own = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
        if has_own_reducer(kind) or any(getattr(kind, n, None) is not getattr(base, n, None) for n in own):
            return _as_it_is, (error,)
        return _remake, (kind, solid_args(error)), fields_of(error), None, None, _set_fields


def _as_it_is(error: BaseException) -> BaseException:
    return error


def _remake(kind: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    base: Any = solid_base(kind)
    error: BaseException = base.__new__(kind, *args)
    base.__init__(error, *args)
    return error


def _set_fields(error: BaseException, fields: dict[str, Any]) -> None:
    for name, value in fields.items():
        BaseException.__setattr__(error, name, value)  # bypasses a frozen dataclass's `__setattr__`


def _read_from_cause(self: TaskError, name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return getattr(TaskError._fields(self)["cause"], name)


def _dual_class(cause_type: type[BaseException]) -> type[TaskError]:
    dual = _duals.get(cause_type)
    if dual is None:
        name = f"TaskError({cause_type.__name__})"
        namespace = {_DUAL_MARK: True, "__getattr__": _read_from_cause, "__module__": __name__, "__qualname__": name}
        namespace["__doc__"] = f"A task raised {cause_type.__name__}: see TaskError."
        made = types.new_class(name, (TaskError, cause_type), {}, lambda body: body.update(namespace))
        dual = _duals[cause_type] = made
    return dual


def _make_dual(error: TaskError, cause: BaseException) -> TaskError:
    cause_type: type[BaseException] = type(cause)
    if _DUAL_MARK in cause_type.__dict__:  # a task failed because one it waited for did: keep the user's innermost type
        cause_type = cause_type.__bases__[1]
    never = (TaskError, UnserializableException, StopIteration, StopAsyncIteration)
    if not issubclass(cause_type, Exception) or issubclass(cause_type, never):
        return error
    dual = cast(TaskError, _remake(_dual_class(cause_type), solid_args(cause)))
    for klass in cause_type.__mro__:  # fields of C types (`errno`, `filename`) and `__slots__` are not in `__dict__`
        for name, descriptor in vars(klass).items():
            if name[:2] != "__" and isinstance(descriptor, types.MemberDescriptorType | types.GetSetDescriptorType):
                try:
                    descriptor.__set__(dual, descriptor.__get__(cause))
                except AttributeError, TypeError:
                    pass  # unset in the cause, or read-only and set by the constructor already
    fields = TaskError._fields(dual)
    fields.update(TaskError._fields(error))
    if hasattr(cause, "__notes__"):
        fields["__notes__"] = cause.__notes__
    BaseException.__setattr__(dual, "__cause__", cause)
    return dual


class UnserializableException(FtrayError):
    """Stands in for an exception that could not be sent between processes. Make its type importable and picklable.

    Attributes: `type_name`, `message` (its `str`), `traceback_str`, `why` it could not be serialized.
    """

    def __init__(self, type_name: str = "Exception", message: str = "", traceback_str: str = "", why: str = "") -> None:
        self.type_name = type_name
        self.message = message
        self.traceback_str = traceback_str
        self.why = why
        text = type_name + (f": {message}" if message else "")
        super().__init__(text + (f" (shown by name, since it could not be serialized: {why})" if why else ""))


class TaskCancelledError(FtrayError):
    """The task was cancelled by `ftray.cancel`, or its parent was, recursively. Submit it again if it is still wanted.

    Attributes: `task_id` (hex), `name` of the function.
    """

    def __init__(self, task_id: str = "", name: str = "", *, error_message: str | None = None) -> None:
        self.task_id = task_id
        self.name = name
        what = f"task {name} " if name else "the task "
        what += (f"({_short_task(task_id)}) " if task_id else "") + "was cancelled"
        super().__init__(f"{what}: {error_message}" if error_message else what)


class TaskTimeoutError(FtrayError, TimeoutError):
    """The task ran for longer than its `timeout_s`, and has no retry left. Find where it hangs with `ftray stack`, or
    raise `timeout_s`.

    Attributes: `task_id` (hex), `name` of the function, `timeout_s`, and the number of `attempts`.
    """

    def __init__(
        self, task_id: str = "", name: str = "", timeout_s: float = 0.0, attempts: int = 1, where: str = ""
    ) -> None:
        self.task_id = task_id
        self.name = name
        self.timeout_s = timeout_s
        self.attempts = attempts
        what = f"Attempt {attempts} of {name} was killed after {timeout_s:g} s" + (f", in {where}" if where else "")
        super().__init__(f"{what}.\n{self.says}" if name else "")


class TaskUnschedulableError(FtrayError):
    """No node of the cluster can run the task. Correct its resources or strategy, or add nodes that fit."""

    error_message = property(str)


class TaskPlacementGroupRemoved(FtrayError):
    """The placement group of the task was removed. Keep the group until its tasks are done."""


class RuntimeEnvSetupError(FtrayError):
    """The `runtime_env` could not be set up on the node. Correct the step that the message names."""

    error_message = property(str)


class PendingCallsLimitExceeded(FtrayError):
    """The actor has `max_pending_calls` calls waiting. Get some results before making more calls."""


# --- actors ---------------------------------------------------------------------------------------------------------


class ActorError(FtrayError):
    """The actor failed. Read the reason in the message.

    Attributes of all actor errors: `actor_id` (hex), `class_name`, `reason`.
    """

    error_msg = property(str)
    preempted = False
    _ftray_is_unsent = False
    """Whether the actor died while none of this process's calls had been sent to it."""
    _ftray_lost_node = ""
    """The hex id of the actor's node, if the loss of that node has ended it."""

    def __init__(
        self,
        reason: str = "",
        actor_id: str | bytes | None = "",
        class_name: str = "",
        *,
        error_msg: str = "",
        error_message: str = "",
        preempted: bool = False,
    ) -> None:
        reason = reason or error_msg or error_message
        self.preempted = preempted
        actor_id = actor_id.hex() if isinstance(actor_id, bytes) else actor_id or ""
        self.reason = reason
        self.actor_id = actor_id
        self.class_name = class_name
        text = ": ".join(part for part in (self.who() if actor_id or class_name else "", reason) if part)
        super().__init__(f"{_sentence(text)} {self.says}" if text else "")

    @property
    def actor_init_failed(self) -> bool:
        """Whether the actor is dead because its constructor raised."""
        return getattr(self, "init_error", None) is not None

    def who(self) -> str:
        """The actor by class and id."""
        name = f"actor {self.class_name}" if self.class_name else "actor"
        return name + (f" ({_short_task(self.actor_id)})" if self.actor_id else "")


class ActorDiedError(ActorError):
    """The actor is dead. Set `max_restarts` to restart an actor, and `max_task_retries` to retry its calls.

    Attributes: `death` (DeathCause) when its process died, `init_error` or `cause` (TaskError) when its constructor
    raised.
    """

    def __init__(
        self, cause: DeathCause | TaskError | str | None = None, *, actor_id: str = "", class_name: str = ""
    ) -> None:
        super().__init__(cause if isinstance(cause, str) else "", actor_id=actor_id, class_name=class_name)
        self.death = cause if isinstance(cause, DeathCause) else None
        self.init_error = cause if isinstance(cause, TaskError) else None
        self.cause = self.init_error
        """Ray's name for `init_error`."""
        if self.death is not None:
            lines = [f"The {self.who()} is dead. Its {self.death.describe()}", self.death.advice(), self.says]
            self.args = ("\n".join(line for line in lines if line),)
        elif self.init_error is not None:
            self.__cause__ = self.init_error
            self.args = (f"The {self.who()} is dead: its constructor raised.\n{self.init_error}",)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.args, self.__dict__, self.init_error)


class ActorParkedError(ActorDiedError):
    """A parked durable actor keeps its state. Remove the cause and run `ftray restart-actor`, which also takes new
    code, or call `ftray.restart_actor`. `ftray export-actor` writes the state to a file, `ftray kill-actor` deletes it.

    Attributes: `death` (DeathCause) when its process died, `init_error` or `cause` (TaskError) when the load raised.
    """

    def __init__(
        self, cause: DeathCause | TaskError | str | None = None, *, actor_id: str = "", class_name: str = ""
    ) -> None:
        super().__init__(cause, actor_id=actor_id, class_name=class_name)
        why = self.reason
        if self.death is not None:
            why = f"Its {self.death.describe()}"
        elif self.init_error is not None:
            why = self.init_error.traceback_str
        lines = (f"The {self.who()} is parked: it cannot start from its saved state.", why.strip(), self.says)
        self.args = ("\n".join(line for line in lines if line),)


class ActorUnavailableError(ActorError):
    """The actor is temporarily unreachable; the call may have run. Retry it, or set `max_task_retries`."""


class IdempotencyKeyError(FtrayError, ValueError):
    """A call's idempotency key was first used for another method, or its result is no longer kept. The call has had no
    effect. Give each operation a key of its own, and keep the results of keyed calls small."""


class RepeatedCallError(FtrayError):
    """Work that has run again has not repeated a call of a durable actor that it had made before, or the actor no
    longer remembers that call. Make the same calls in each attempt, or declare the method with `idempotent=True`."""


class ActorUnschedulableError(ActorError):
    """No node of the cluster can host the actor. Correct its resources or strategy, or add nodes that fit."""

    error_message = property(str)


class ActorPlacementGroupRemoved(ActorError):
    """The placement group of the actor was removed. Keep the group for as long as the actor."""


class ActorExistsError(FtrayError, ValueError):
    """A live actor has the name. Choose another one, or pass `get_if_exists=True` to get that actor."""

    error_message = property(str)


class ActorExit(BaseException):
    """Raised by `exit_actor` to leave the method and end the actor. It is not an error: let it propagate.

    Not an Exception, so that `except Exception` in a method does not keep the actor alive by accident.
    """


# --- objects --------------------------------------------------------------------------------------------------------


class ObjectLostError(FtrayError):
    """All copies of the object are lost. Task results are reconstructed within their retry budgets; `put` objects
    are not.

    Attributes of all object errors: `object_id`, `owner` (a worker id), `node_id` (all hex), `reason`, and `death`
    (DeathCause) of the process that held or owned it, when known.
    """

    def __init__(
        self,
        object_id: str = "",
        reason: str = "",
        call_site: str = "",
        *,
        owner: str = "",
        node_id: str = "",
        death: DeathCause | None = None,
    ) -> None:
        self.object_id = object_id
        self.reason = reason
        self.owner = owner
        self.node_id = node_id
        self.death = death
        places = [f"owner {_short(owner)}"] if owner else []
        places += [f"created at {call_site}"] if call_site else []
        places += [f"node {_short(node_id)}"] if node_id else []
        what = f"object {object_id}".strip() + (f" ({', '.join(places)})" if places else "")
        lines = [_sentence(": ".join(part for part in (what if what != "object" else "", reason) if part))]
        lines += [f"The {death.describe()}" if death is not None else "", self.says]
        super().__init__("\n".join(line for line in lines if line))

    @property
    def object_ref_hex(self) -> str:
        """Ray's name for `object_id`."""
        return self.object_id


class ObjectFreedError(ObjectLostError):
    """The object was freed. Keep an ObjectRef of it for as long as the value is needed."""


class OwnerDiedError(ObjectLostError):
    """The object's owner was killed, or died without a successor. Create it in the driver or a longer-lived actor."""


class ObjectFetchTimedOutError(ObjectLostError):
    """No copy of the object could be fetched in time, though one exists. Check network and load, then try again."""


class ReferenceCountingAssertionError(ObjectLostError, AssertionError):
    """The object was deleted though a reference exists. Unless that was unpickled by hand, please report this bug."""


class ObjectReconstructionFailedError(ObjectLostError):
    """The object is lost and could not be reconstructed. Call its task again if the value is still needed."""


class ObjectReconstructionFailedMaxAttemptsExceededError(ObjectReconstructionFailedError):
    """The object is lost and its task's retries are exhausted. Raise the task's `max_retries`."""


class ObjectReconstructionFailedLineageEvictedError(ObjectReconstructionFailedError):
    """The object is lost and its lineage was evicted. Raise `lineage_bytes_max`, or drop references sooner."""


class AttemptsDifferError(ObjectReconstructionFailedError):
    """The values of two attempts would be combined. Make the task deterministic, for example with a seed as an
    argument, and let a generator yield in a fixed order. Or keep a task's results with `copies=2`. Or set
    `accept_differences=True` if any of its values will do, although a generator's items may then be doubled or lost.
    One `get` of all final results in the process that submitted them also helps, because ftray can replace unread ones.

    `function_name` names the task's function or method.
    """

    def __init__(self, object_id: str = "", reason: str = "", *, function_name: str = "") -> None:
        self.function_name = function_name
        super().__init__(object_id, reason)


class ObjectStoreFullError(FtrayError):
    """The object store is full, and spill files cannot be written. Name a writable folder in
    `FTRAY_SPILL_DIRECTORY`, or drop references."""


class OutOfDiskError(FtrayError):
    """The disk for spilled objects is full; nothing stored was lost. Free space on it, or drop references."""


class CopiesUnavailableError(FtrayError, ValueError):
    """The cluster cannot keep that many copies on different nodes now. Add nodes, or lower `copies`."""


class KeyValueStoreFullError(FtrayError, ValueError):
    """The cluster's key-value store has no space for the entry. Delete keys, or keep large values elsewhere."""


class ProgressError(FtrayError, RuntimeError):
    """A task's progress cannot be saved or loaded. The message has the cause; what was saved before stays."""


class CheckpointError(FtrayError):
    """The checkpoint directory or a stored result cannot be used. Check the folder or URL that is named."""


class GetTimeoutError(FtrayError, TimeoutError):
    """The objects were not ready within the timeout; their tasks continue. Wait longer."""


class CrossLanguageError(FtrayError):
    """Code in another language failed. Programs written for Ray name it; tasks and actors of ftray are Python."""


class RayOnlyError(FtrayError):
    """A part of Ray that ftray does not have has failed, such as a channel. Programs written for Ray name it."""


class SerializationError(FtrayError, TypeError):
    """The value can't be pickled, or its bytes can't be read back. Leave out or replace the part that is named.

    If the writer and the reader have different versions of a package that the value uses, the message names both.
    Attribute: `path`, the part at fault, such as `argument 1['model'].lock`.
    """

    def __init__(self, message: str = "", path: str = "") -> None:
        super().__init__(message)
        self.path = path


# --- life cycle and connections -------------------------------------------------------------------------------------


class ReentrantCallError(FtrayError, RuntimeError):
    """A finaliser (`__del__`) or signal handler called ftray while interrupting ftray itself. Move the call to a
    thread, or set a flag and call later.
    """


class InternalError(FtrayError):
    """An internal invariant failed: a bug in ftray. Please report it with this message. Its subclasses are not bugs,
    but other errors for which Ray raises `RaySystemError`."""

    client_exc = property(str)


class NotInitializedError(InternalError, RuntimeError):
    """No session runs in this process, and this call does not start one. Call `ftray.init()` first."""


class AlreadyInitializedError(FtrayError, RuntimeError):
    """A session is running, from `ftray.init()` or from an earlier call that needed one, such as a pool's on a cluster.
    Call `ftray.init()` before that, call `ftray.shutdown()` first, or pass `ignore_reinit_error=True`."""


class ForeignRefError(FtrayError, ValueError):
    """The reference belongs to another cluster or an earlier `ftray.init()`. Create the object again in this one."""


class ProtocolError(FtrayError, ConnectionError):
    """The other side does not speak ftray's protocol. Check the address, and the versions on both sides."""


class ConnectionRefused(FtrayError, ConnectionError):
    """The other side refused the connection. Check that the address is of the cluster you mean."""


class AuthenticationError(ConnectionRefused):
    """The cluster token was refused. Set FTRAY_TOKEN to the token of the cluster you mean."""


class TlsError(AuthenticationError):
    """A certificate is unusable or was refused, or only one side of a connection has a TLS folder."""


class ProtocolVersionError(ConnectionRefused):
    """The other side speaks another version of the protocol. Install the same ftray on both."""


class ClusterNotFoundError(FtrayError, ConnectionError):
    """No cluster was found. Start one with `ftray start --head`, or call `ftray.init()` without an address."""


class GcsUnavailableError(FtrayError, ConnectionError):
    """No head of the cluster answered in time; running tasks continue. Check `ftray status`, then try again."""


# --- misuse ---------------------------------------------------------------------------------------------------------

_combined: dict[tuple[type, ...], Any] = {}


def also[E: Exception](kind: type[E], *others: type[Exception]) -> type[E]:
    """A subclass of `kind` that `except` clauses for the `others` catch too: for mistakes that Ray reports as another
    type than ftray. It has the name of `kind`, so tracebacks show the type that is documented."""
    kinds = (kind, *others)
    if kinds not in _combined:
        namespace = {"__module__": kind.__module__, "__doc__": kind.__doc__, "__reduce__": _reduce_combined}
        _combined[kinds] = type(kind.__name__, kinds, namespace)
    return cast(type[E], _combined[kinds])


def _reduce_combined(error: BaseException) -> tuple[Any, ...]:
    return _rebuild_combined, (type(error).__bases__, error.args, error.__dict__)


def _rebuild_combined(kinds: tuple[Any, ...], args: tuple[Any, ...], state: dict[str, Any]) -> BaseException:
    return _rebuild(also(*kinds), args, state)


def did_you_mean(name: str, known: Iterable[str], otherwise: str) -> str:
    """Ends the sentence about an unknown name with the closest known one, if any is close."""
    from difflib import get_close_matches

    near = get_close_matches(name, known, 1)
    return f"; did you mean {near[0]!r}?" if near else otherwise


UsageTypeError = also(TypeError, ValueError)
UsageValueError = also(ValueError, TypeError)
"""The error for invalid arguments and options. It has both types, because Ray and ftray often differ in which of the
two a mistake is."""


# --- Ray aliases ----------------------------------------------------------------------------------------------------

RayError = FtrayError
RayTaskError = TaskError
RayActorError = ActorError
RaySystemError = SystemFailure = InternalError
AsyncioActorExit = ActorExit
ActorAlreadyExistsError = ActorExistsError
ActorHandleNotFoundError = ForeignRefError
RpcError = GcsUnavailableError
PlasmaObjectNotAvailable = GetTimeoutError
RayChannelTimeoutError = GetTimeoutError
RayChannelError = RayCgraphCapacityExceeded = RayDirectTransportError = RayOnlyError
ObjectRefStreamEndOfStreamError = StreamingGeneratorReplayInconsistentError = RayOnlyError
OufOfBandObjectRefSerializationException = RayOnlyError
