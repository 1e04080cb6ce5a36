"""Scenarios as JSON files: the search `programs` writes one for each failure, and `--scenario` reads it.

Role: shell (it reads files).

Rules: a mistake is reported with its key or line, and nothing of such a file is run. A program is rendered as
Python source, so every name in it is checked first. A file's name is derived from its content.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from itertools import chain, pairwise
from pathlib import Path

import msgspec

from chaos.programs import Program, expected_values, render
from chaos.programs import steps as s
from chaos.programs.steps import ALWAYS, ENDLESS, SIZE_MIN, Step, is_box
from ftray.base.config import Config, config_from
from ftray.base.user_input import files as user_files
from ftray.base.user_input.files import Document, UserFileError, error_at, suggest_names
from ftray.chaos.faults import MESSAGE_EVENTS, Fault, FaultKind
from ftray.gcs.state.tables import Strategy
from property_tests.searches.cluster import messages
from property_tests.searches.cluster.fault_drawing import PERMANENT, SIMULATED
from property_tests.searches.cluster.scenario import VERSION, Scenario
from property_tests.searches.input_files import read_json

FAULTS_MAX = 1_000
STEPS_MAX = 20_000
NODES_MAX = 20
VALUE_BYTES_MAX = 256 << 20
COUNT_MAX = 10_000

_SHAPE_RANGES = {
    "nodes": (1, NODES_MAX),
    "cpus": (1, 64),
    "driver_cpus": (0, 64),
    "store_bytes": (1 << 20, 4 << 30),
    "inline_bytes": (0, VALUE_BYTES_MAX),
}
_STEP_RANGES = {
    "count": (ENDLESS, COUNT_MAX), "padding": (0, VALUE_BYTES_MAX), "sleep_ms": (0, 60_000), "fails": (0, ALWAYS),
    "retries": (-1, ALWAYS), "restarts": (-1, ALWAYS), "backpressure": (0, COUNT_MAX),
    "recut": (-COUNT_MAX, COUNT_MAX), "cpus": (0, 64), "bundles": (1, 64), "copies": (1, 2),
    "timeout_ms": (0, 60_000), "hangs": (0, COUNT_MAX), "checkpoint_every": (0, ALWAYS), "saves": (0, COUNT_MAX),
    "saved_bytes": (0, VALUE_BYTES_MAX), "save_ms": (0, 60_000), "saved_keys": (0, 100), "saving_calls": (0, 100),
    "retry_delay_ms": (0, 60_000), "stored": (0, COUNT_MAX), "members": (1, 64),
}  # fmt: skip
_PAYMENT_RANGES = {
    "amount": (1, ALWAYS), "padding": (0, VALUE_BYTES_MAX), "receipt_bytes": (0, VALUE_BYTES_MAX),
    "sleep_ms": (0, 60_000),
}  # fmt: skip
_TARGETS = {
    "take": "g", "open": "r", "cancel": "rg", "kill": "ab", "exit": "a", "read": "rg", "wait": "rg", "dequeue": "q",
    "collect": "b", "inspect": "b",
}  # fmt: skip
"""The first letters of the variables that a step can act on."""
_VARIABLES = {
    "r": "a reference", "g": "a generator", "a": "an actor", "p": "a placement group", "q": "a queue",
    "b": "an account",
}  # fmt: skip

Problems = Iterator[tuple[user_files.Path, str]]


class ScenarioError(ValueError):
    """A file is not a valid scenario. The message says what is wrong, and where."""


def encode(scenario: Scenario) -> bytes:
    return msgspec.json.format(msgspec.json.encode(scenario), indent=1) + b"\n"


def file_name(scenario: Scenario) -> str:
    return f"ftray-program-{scenario.seed}-{hashlib.blake2b(encode(scenario), digest_size=4).hexdigest()}.json"


def read(path: Path) -> Scenario:
    """Raises ScenarioError, also if the file cannot be read."""
    return read_json(path, scenario_of, ScenarioError, "a scenario")


def scenario_of(document: Document) -> Scenario:
    """Raises UserFileError."""
    version = document.value.get("version") if isinstance(document.value, dict) else None
    if isinstance(version, int) and version != VERSION:  # First, because another version may have other keys.
        raise _wrong_version(version)
    scenario = document.read_as(Scenario)
    if scenario.version != VERSION:
        raise _wrong_version(scenario.version)
    for path, reason in _problems(scenario):
        raise error_at(path, reason)
    return scenario


def _wrong_version(version: int) -> UserFileError:
    return UserFileError(f"the scenario has version {version}; this ftray reads version {VERSION}")


def _problems(scenario: Scenario) -> Problems:
    """Each check may rely on those before it."""
    if scenario.seed < 0:
        yield ("seed",), f"'seed' is {scenario.seed}: it must not be negative"
    if len(scenario.faults) > FAULTS_MAX:
        yield ("faults", FAULTS_MAX), f"there are {len(scenario.faults):,} faults; the limit is {FAULTS_MAX:,}"
    for place, fault in enumerate(scenario.faults):
        if fault.kind == FaultKind.MEMORY_FULL and not scenario.layout.settings.get("memory_monitor_period_ms"):
            yield ("faults", place, "kind"), "'memory_full' needs 'memory_monitor_period_ms' in the layout's settings"
        for key, reason in _fault_problems(fault):
            yield ("faults", place, key), reason
    for name, value in scenario.layout.settings.items():
        path = ("layout", "settings", name)
        if name not in Config.__struct_fields__:
            yield path, f"there is no setting {name!r}{suggest_names(name, Config.__struct_fields__)}"
        try:
            config_from({}, {name: value})
        except (ValueError, TypeError) as error:
            yield path, str(error)
    for inner, reason in _program_problems(scenario.program):
        yield ("program", *inner), f"the program is invalid: {reason}"


def _fault_problems(fault: Fault) -> Iterator[tuple[str, str]]:
    if fault.kind not in SIMULATED:
        yield "kind", f"the simulator has no fault {fault.kind!r}{suggest_names(fault.kind, SIMULATED)}"
    if fault.message and fault.message not in messages.NAMES:
        yield "message", f"there is no message {fault.message!r}{suggest_names(fault.message, messages.NAMES)}"
    if (fault.message or fault.count > 1) and fault.after not in MESSAGE_EVENTS:
        yield "message" if fault.message else "count", "this needs 'send' or 'receive' as 'after'"
    if fault.permanent and fault.kind not in PERMANENT:
        yield "permanent", f"only these kinds can be permanent: {', '.join(PERMANENT)}"


def _program_problems(program: Program) -> Problems:
    for name, (low, high) in _SHAPE_RANGES.items():
        yield from _outside(("shape", name), getattr(program.shape, name), low, high)
    for name in ("remote", "scarce"):
        if not re.fullmatch(r"([a-z]\w*)?", getattr(program.shape, name), re.ASCII):
            yield ("shape", name), f"{name!r} must be empty, or a lower-case letter followed by letters, digits and _"
    if len(program.steps) > STEPS_MAX:
        yield ("steps", STEPS_MAX), f"it has {len(program.steps):,} steps; the limit is {STEPS_MAX:,}"
    live: dict[str, Step] = {}
    free_id = 0
    for place, step in enumerate(program.steps):
        if step.id < free_id:
            yield ("steps", place, "id"), f"'id' is {step.id}: ids grow, and the next free one is {free_id}"
        for inner, reason in chain(
            _value_problems(step, program), _variable_problems(step, live), _durability_problems(step, live)
        ):
            yield ("steps", place, *inner), reason
        free_id = step.id + 1 + len(step.children)
        live.update(dict.fromkeys(step.defines, step))
        if _action(step) == "drop":
            del live[step.uses[0]]
    try:
        compile(render(program), "<program>", "exec")
        expected_values(program)
    except (ArithmeticError, AssertionError, AttributeError, LookupError, SyntaxError, TypeError, ValueError) as error:
        yield ("steps",), f"its steps do not fit together ({type(error).__name__}: {error})"


def _action(step: Step) -> str:
    return str(step.__struct_config__.tag)


def _outside(path: user_files.Path, value: int | None, low: int, high: int) -> Problems:
    if value is not None and not low <= value <= high:
        name = next(each for each in reversed(path) if isinstance(each, str))
        yield path, f"{name!r} is {value}: it must be from {low:,} to {high:,}"


def _value_problems(step: Step, program: Program) -> Problems:
    for name, (low, high) in _STEP_RANGES.items():
        if name in step.__struct_fields__:
            yield from _outside((name,), getattr(step, name), low, high)
    if isinstance(step, s.Put):
        yield from _outside(("size",), step.size, SIZE_MIN, VALUE_BYTES_MAX)
    if isinstance(step, s.Group) and step.strategy not in (names := [each.value for each in Strategy]):
        yield ("strategy",), f"there is no strategy {step.strategy!r}{suggest_names(step.strategy, names)}"
    if isinstance(step, s.Call):
        yield from _call_problems(step, program)
    if isinstance(step, s.Inference) and not program.shape.checkpoints:
        yield ("do",), "the shape has no 'checkpoints'"
    if isinstance(step, s.Queue | s.Account) and (step.where.group or step.where.place == "group"):
        yield ("where",), f"{_VARIABLES[step.defines[0][0]]} cannot be in a placement group"
    if isinstance(step, s.Account | s.Transfer):
        yield from _payment_problems(step)
    if isinstance(step, s.Call | s.Actor):
        for index, arg in enumerate(step.args):
            yield from _outside(("args", index, "size"), arg.size, 0, VALUE_BYTES_MAX)
    if isinstance(step, s.Call | s.Actor | s.Queue | s.Account):
        yield from _place_problems(step.where, program)


def _call_problems(call: s.Call, program: Program) -> Problems:
    if not call.sizes:
        yield ("sizes",), "'sizes' is empty: a call returns at least one value"
    for index, size in enumerate(call.sizes):
        yield from _outside(("sizes", index), size, SIZE_MIN, VALUE_BYTES_MAX)
    if call.kind == "caller" and not call.handle:
        yield ("kind",), "a 'caller' needs the 'handle' of an actor"
    if call.kind == "pass_box" and not any(arg.ref for arg in call.args):
        yield ("kind",), "a 'pass_box' needs a reference in 'args'"
    if call.saves and not s.may_save(call):
        yield ("saves",), "only a 'task_box', or a 'task', 'nested' or 'put_box' without 'actor', saves progress"
    if call.hangs and not call.timeout_ms:
        yield ("hangs",), "a call that hangs needs a 'timeout_ms'"
    if call.kind == "recall" and not (call.actor and call.source):
        yield ("kind",), "a 'recall' needs a durable 'actor', and one of its boxes as 'source'"
    if call.checkpoint and not program.shape.checkpoints:
        yield ("checkpoint",), "the shape has no 'checkpoints'"


def _payment_problems(step: s.Account | s.Transfer) -> Problems:
    for index, payment in enumerate(step.payments):
        for name, (low, high) in _PAYMENT_RANGES.items():
            yield from _outside(("payments", index, name), getattr(payment, name), low, high)
        if not payment.route or any(a == b for a, b in pairwise((step.payer, *payment.route))):
            yield ("payments", index, "route"), "a 'route' needs accounts, of which none pays itself"


def _place_problems(where: s.Where, program: Program) -> Problems:
    if where.place == "group" and not where.group:
        yield ("where", "place"), "the place 'group' needs a 'group'"
    if where.place in ("remote", "scarce") and not getattr(program.shape, where.place):
        yield ("where", "place"), f"the shape has no {where.place!r} resource"


def _variable_problems(step: Step, live: dict[str, Step]) -> Problems:
    if isinstance(step, s.Read | s.Wait | s.Prefetch) and not step.refs:
        yield ("refs",), "'refs' is empty"
    for path, name, letters in _uses_of(step):
        if name not in live:
            yield path, f"step {step.id} uses {name!r}, which no earlier step defines, or which was dropped"
        elif name[0] not in letters:
            wanted = " or ".join(_VARIABLES[letter] for letter in letters)
            yield path, f"{name!r} is {_VARIABLES[name[0]]}; this must be {wanted}"
        elif isinstance(step, s.Open) and not is_box(live[name]):
            yield path, f"{name!r} is not a box, so it cannot be opened"


def _uses_of(step: Step) -> list[tuple[user_files.Path, str, str]]:
    """The variables that a step uses: each one's place in the step, its name, and the first letters it may have."""
    uses: list[tuple[user_files.Path, str, str]] = []
    if isinstance(step, s.Call | s.Actor):
        uses += [(("args", index, "ref"), arg.ref, "r") for index, arg in enumerate(step.args)]
        uses.append((("where", "group"), step.where.group, "p"))
        if isinstance(step, s.Call):
            uses += [(("actor",), step.actor, "a"), (("handle",), step.handle, "a")]
        uses = [each for each in uses if each[1]]
    elif isinstance(step, s.Account | s.Transfer):
        if isinstance(step, s.Transfer):
            uses.append((("target",), step.payer, "b"))
        uses += [(("payments", at, "route"), name, "b") for at, each in enumerate(step.payments) for name in each.route]
    elif isinstance(step, s.Enqueue):
        uses += [(("target",), step.target, "q"), (("ref",), step.ref, "r")]
    else:
        key = "refs" if "refs" in step.__struct_fields__ else "target"
        uses += [((key,), name, _TARGETS.get(_action(step), "rgapq")) for name in step.uses]
    return uses


def _durability_problems(step: Step, live: dict[str, Step]) -> Problems:
    if isinstance(step, s.Call):
        yield from _callee_problems(step, live.get(step.actor))
    if isinstance(step, s.Kill) and isinstance(live[step.target], s.Account) and not step.restart:
        yield ("target",), "an account can only be killed with 'restart'"
    if isinstance(step, s.Transfer) and step.receipts != "drop":
        if any(live[payment.route[0]].id < live[step.target].id for payment in step.payments):
            yield ("receipts",), "an account may wait only for accounts that were opened after it, or it could deadlock"
    if isinstance(step, s.Audit) and not any(isinstance(each, s.Account) for each in live.values()):
        yield ("do",), "an 'audit' needs an account"


def _callee_problems(call: s.Call, actor: Step | None) -> Problems:
    """Checks that the actor of a call is of the kind that the call needs."""
    if call.kind == "view" and (not (isinstance(actor, s.Actor) and actor.durable) or call.args or len(call.sizes) > 1):
        yield ("kind",), "a 'view' needs a durable 'actor', takes no 'args', and returns one value"
    if call.concurrency_group and (not isinstance(actor, s.Actor) or actor.style == "plain"):
        yield ("concurrency_group",), "a 'concurrency_group' needs an 'actor' whose 'style' is not 'plain'"
