"""The evidence for the progress of a checkpointed task, which a later run checks as it does that of a result.

Role: shell, in the task's worker; the functions block. Otherwise steps that were made by other code, or from other
files, would become part of a result whose own evidence holds.

The evidence is a basis, followed by `+` and the key of a *link* if the task has a footprint. A link is an auxiliary
record with the key of the link before it, and what the task has done since. So a save costs only what is new.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from ftray.api.checkpoints.evidence import caller_of, probe
from ftray.api.checkpoints.footprints import checks_for, terms_of
from ftray.api.task_function import RemoteFunction
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.footprints import records
from ftray.features.checkpoints.footprints.records import EMPTY, Footprint
from ftray.features.checkpoints.formats import KEY_BYTES, Record
from ftray.features.checkpoints.ledger import auxiliary_key
from ftray.features.checkpoints.session import Checkpoints, checkpoints_of, untimed
from ftray.features.checkpoints.verdicts import obvious_verdicts
from ftray.features.core import Core

_NO_LINK = bytes(KEY_BYTES)


def commit_basis(core: Core, function: str | None) -> bytes:
    """The evidence of what the running task has done so far. `function` is None unless the task is checkpointed; the
    subtask of such a task still sends its footprint, since its next attempt will not repeat these steps."""
    checkpoints = checkpoints_of(core)
    trace = checkpoints.tracer.current()
    if function is None and trace is None:
        return b""
    source = caller_of(core)
    assert checkpoints.job is not None
    ask = partial(checkpoints.requests.ask, checkpoints.job.driver)
    if source is not None and checkpoints.reporter is not None:
        checkpoints.reporter.report(source)
    news = EMPTY if trace is None else checkpoints.tracer.flush(trace)
    if function is None:
        return b""
    basis = ask("commit_basis", function, b"" if source is None else source.name) or b""
    if trace is None:
        return basis
    if news != EMPTY:
        job = terms_of(core, function).job if news.unchecked else b""
        link = (trace.last_link or _NO_LINK) + records.encode(replace(news, job=job))
        trace.last_link = auxiliary_key(link)
        ask("commit", function, trace.last_link, formats.encode_record(Record([link])))
    return basis + b"+" + trace.last_link if trace.last_link else basis


def may_continue(core: Core, function: str, evidence: bytes, is_of_earlier_run: bool) -> bool:
    """Whether the running task may go on from saved progress. If so, its result depends on that evidence.

    The progress of an earlier attempt is not checked: without the fault, that attempt would have gone on too.
    """
    checkpoints = checkpoints_of(core)
    assert checkpoints.job is not None
    has_link = len(evidence) > KEY_BYTES
    why = ""
    with untimed(core):
        if is_of_earlier_run:
            why = _check_basis(core, function, evidence[: -KEY_BYTES - 1] if has_link else evidence)
        if has_link and not why:
            why = _adopt_footprint(core, function, evidence[-KEY_BYTES:], is_of_earlier_run)
    if why:
        text = f"{function} starts from its beginning, and not from its saved progress, because {why}"
        checkpoints.requests.ask(checkpoints.job.driver, "warn", function, "stale_progress", text)
    return not why


def _check_basis(core: Core, function: str, basis: bytes) -> str:
    if (source := caller_of(core)) is None:
        return obvious_verdicts().get(basis, "its evidence cannot be checked here")
    return checkpoints_of(core).verdicts(function, source, True, partial(probe, core, RemoteFunction)).check_here(basis)


def _adopt_footprint(core: Core, function: str, link: bytes, is_of_earlier_run: bool) -> str:
    """Makes the footprint of the progress a part of the task's, or returns why it does not hold."""
    checkpoints = checkpoints_of(core)
    assert checkpoints.job is not None
    if (trace := checkpoints.tracer.current()) is None:
        return "its files and actors cannot be checked here"
    footprint = _read_links(checkpoints, function, link)
    if is_of_earlier_run:
        checks = checks_for(core, RemoteFunction, function, trace.site)
        if why := checks.check([(b"", footprint)])[0]:
            return why
    with core.runtime.lock:
        trace.add(footprint)
    for caveat in records.caveats_of(footprint) if is_of_earlier_run else ():
        text = f"{function} goes on from its saved progress. The skipped steps had {caveat}"
        checkpoints.requests.ask(checkpoints.job.driver, "warn", function, caveat, text)
    return ""


def _read_links(checkpoints: Checkpoints, function: str, key: bytes) -> Footprint:
    assert checkpoints.job is not None
    links = []
    while key != _NO_LINK:
        content = checkpoints.requests.ask(checkpoints.job.driver, "lookup", function, key)
        values = [] if content is None else formats.decode_record(content).values
        if len(values) != 1 or not isinstance(values[0], bytes) or auxiliary_key(values[0]) != key:
            return Footprint(doubt="the record of its files and actors is missing")
        key = values[0][:KEY_BYTES]
        links.append(records.decode(values[0][KEY_BYTES:]))
    return replace(records.joined(links[::-1]), job=next((link.job for link in links if link.job), b""))
