"""Starts an incarnation of a durable actor: from its saved state, or with its constructor if it has none.

Role: wiring and shell, in the worker's main thread. The actor is reported alive only once a state is saved, so the
constructor never runs again after any call has.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftray.base import system
from ftray.base.wire.messages import ActorCreation
from ftray.exceptions import STATE_LOST, FtrayError
from ftray.features.durable.actor.callers import Callers
from ftray.features.durable.actor.children import ChildHandles
from ftray.features.durable.actor.commits import LEASE_WAIT_S, Committer
from ftray.features.durable.actor.journal_review import JournalReview
from ftray.features.durable.actor.journaling import Journaling
from ftray.features.durable.actor.keyed_calls import SHARE_OF_STATE_BUDGET, KeyedCalls
from ftray.features.durable.actor.large_results import LargeResults
from ftray.features.durable.actor.mode import DurableMode
from ftray.features.durable.actor.outbox import Outbox
from ftray.features.durable.actor.outcomes import Call, OutcomePacker
from ftray.features.durable.actor.reads import read_only_methods
from ftray.features.durable.actor.references import LogReferences
from ftray.features.durable.actor.replicated_state import ReplicatedState
from ftray.features.durable.actor.resends import AwaitedResends, serve_forecasts
from ftray.features.durable.actor.restoring import Restorer, renaming_loader
from ftray.features.durable.actor.runner import CallRunner
from ftray.features.durable.actor.staging import CONTENT_BYTES_MAX, Stager
from ftray.features.durable.caller.journal_queries import HasChanged, Raised, Unmatched
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.features.durable.caller.receipts import Receipts
from ftray.features.durable.caller.repetitions import Repetitions
from ftray.features.durable.log.call_table import CallTable
from ftray.features.durable.log.keyed_replies import KEYS_DEFAULT, KeyedReplies
from ftray.features.durable.log.records import DurableLog, Reply
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.owner import Owner
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.worker.wiring import Execution


def start_durable(
    owner: Owner,
    execution: Execution,
    receipts: Receipts,
    repetitions: Repetitions,
    kept: KeptReferences,
    spec: ActorCreation,
    load_arguments: Callable[[], tuple[list[Any], dict[str, Any]]],
) -> DurableMode:
    """Builds the components of a durable actor, and restores or constructs its instance. Propagates the constructor's
    error. Raises FtrayError if the state cannot be saved or restored."""
    runtime = owner.runtime
    objects = owner.objects
    gcs = owner.gcs
    peers = owner.peers
    actors = owner.actors
    host = execution.host
    receiver = execution.receiver
    state = host.state
    name = spec.class_name

    def on_replaced(reason: str) -> None:
        state.exit_code = 1
        state.exit_reason = reason
        host.force_exit()

    replicated = ReplicatedState(runtime, gcs, state.actor_id, state.incarnation, host.detached, on_replaced)
    log = _read(runtime, replicated, name)
    log.begin_epoch(int(system.wall_time()))
    unleased_s = system.monotonic() + LEASE_WAIT_S
    renamed: dict[bytes, bytes] = {}
    codec = StateCodec(state.actor_class, CONTENT_BYTES_MAX, replays=spec.checkpoint_every > 1, has_rows=True)
    packer = OutcomePacker(runtime.node_id, runtime.config.inline_bytes_max, CONTENT_BYTES_MAX)
    calls = _call_table(runtime, spec, log, state.actor_class)
    commits = Committer(runtime, calls, replicated, kept, receiver, execution.replies, owner.liveness)
    callers = Callers(runtime, log, commits, owner.liveness, gcs)
    children = ChildHandles(runtime, gcs, actors.creation, kept, state.actor_id)
    references = LogReferences(runtime, objects, log, commits, actors.calls, host.detached, name, children)
    journaling = Journaling(runtime, log, references, name)
    load_renamed = renaming_loader(objects, renamed)
    runner = CallRunner(runtime, host, spec, codec, packer, commits.end_task, load_renamed, journaling)
    receipts.outbox = outbox = Outbox(
        runtime,
        calls,
        commits,
        references,
        renamed,
        objects,
        owner.functions,
        owner.submitter,
        actors,
        owner.canceller,
        receipts,
        repetitions,
        state.actor_id,
        name,
        kept,
        host.wake,
    )
    runtime.features.attach(outbox)
    large = LargeResults(runtime, objects, owner.raylet, callers)
    keyed = KeyedCalls(runtime, calls, references, name)
    stager = Stager(
        runtime, spec, receiver, calls, codec, runner, commits, callers, references, outbox, large, keyed, journaling
    )
    review = JournalReview(owner, journaling, outbox.request_staging)
    journaling.on_added = review.soon
    peers.serve(HasChanged, journaling.on_has_changed)
    peers.serve(Raised, journaling.on_raised)
    peers.serve(Unmatched, journaling.on_unmatched)
    resends = AwaitedResends(runtime, spec, receiver, gcs, peers, calls, commits, outbox)
    mode = DurableMode(
        runtime,
        host,
        spec,
        receiver,
        calls,
        packer,
        runner,
        commits,
        callers,
        outbox,
        stager,
        resends,
        keyed,
        journaling,
    )
    outbox.kill_uncommitted_children()
    if not log.state:
        state.stateless = True
        runner.construct(state.actor_class, *load_arguments())
        outbox.on_returned()
        stager.save(snapshot=True)
        state.stateless = False
        commits.settle()
        serve_forecasts(peers, outbox, commits)
        return mode
    _adopt_replies(runtime, objects, log, commits)
    restorer = Restorer(
        runtime, objects, log, outbox, references, kept, owner.functions, owner.submitter, actors, owner.groups, renamed
    )
    restorer.restore()
    keyed.adopt(load_renamed)
    journaling.adopt(load_renamed)
    with runtime.lock:
        review.soon()
    stager.adopt(runner.restore(log))
    if log.outgoing.items:  # the state must have the new ids of their results before they leave the log
        stager.save(snapshot=True)
    else:
        stager.save_unchanged()
    serve_forecasts(peers, outbox, commits)
    system.sleep(max(0.0, unleased_s - system.monotonic()))
    return mode


def _call_table(runtime: Runtime, spec: ActorCreation, log: DurableLog, cls: type) -> CallTable[Call]:
    keyed_bytes_max = runtime.config.held_state_bytes_max // SHARE_OF_STATE_BUDGET
    keyed = KeyedReplies(log, spec.max_idempotency_keys or KEYS_DEFAULT, keyed_bytes_max)
    return CallTable(log, read_only_methods(cls), keyed)


def _read(runtime: Runtime, replicated: ReplicatedState, name: str) -> DurableLog:
    answer = Answer()
    with runtime.lock:
        replicated.open(answer.give)
        runtime.flush()
    block(runtime.reactor, answer.waiter, None)
    runtime.check_open()
    entries = answer.message
    why_lost = answer.payload
    try:
        if why_lost:
            raise ValueError(why_lost)
        return DurableLog.restore(entries)
    except ValueError as error:
        raise FtrayError(f"{STATE_LOST} {name} cannot be restored: {error}") from None


def _adopt_replies(runtime: Runtime, objects: ObjectAccess, log: DurableLog, commits: Committer) -> None:
    load = objects.ref_loader(None)
    reply_refs = {
        key: [load(ref.object_id, ref.owner, ref.endpoint) for refs in reply.refs.values() for ref in refs]
        for key, (_, reply) in log.replies.items()
        if isinstance(reply, Reply) and reply.refs
    }
    with runtime.lock:
        commits.adopt(reply_refs)
        runtime.flush()
