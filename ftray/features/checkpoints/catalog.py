"""Lists and deletes the checkpoints of a directory, for `ftray checkpoints`.

Role: shell. It needs no cluster, unpickles nothing, and touches only files whose names `formats.py` defines.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from ftray.exceptions import CheckpointError
from ftray.features.checkpoints import formats
from ftray.features.checkpoints.deadlines import BoundedStorage, result_of
from ftray.features.checkpoints.directory import cause_of
from ftray.features.checkpoints.formats import FormatError
from ftray.features.checkpoints.log_merger import DISCARD_S, DISCARDED_MAX
from ftray.features.checkpoints.merging import WHOLE_BYTES_MAX, Log
from ftray.features.checkpoints.spilling_map import SpillingMap
from ftray.features.checkpoints.storage import Stat, Storage, shown


class Summary(msgspec.Struct):
    """The checkpoints of one function."""

    function: str
    """Empty if no log that names it can be read."""
    results: int = 0
    size_bytes: int = 0
    files: int = 0
    updated_s: float = 0.0
    problems: list[str] = []


Files = dict[str, Stat | None]


def list_files(storage: BoundedStorage, may_be_gone: bool = False) -> Files:
    """Raises CheckpointError."""
    try:
        return storage.listing()
    except (OSError, ValueError) as error:
        if may_be_gone and isinstance(error, FileNotFoundError):
            return {}
        raise CheckpointError(
            f"the checkpoint directory {shown(storage.storage)} cannot be read: {cause_of(error)}. Give the folder or "
            "URL that the program passes as checkpoint_dir"
        ) from None


def groups_in(listing: Files) -> dict[str, Files]:
    """The files of each function."""
    groups: dict[str, Files] = {}
    for name in sorted(listing.keys() - {formats.PROBE_NAME}):
        if (parsed := formats.parse_name(name)) is not None:
            groups.setdefault(parsed.group, {})[name] = listing[name]
    return groups


def _summarize(storage: BoundedStorage, files: Files) -> Summary:
    summary = Summary("")
    seen = SpillingMap()
    replaced: set[bytes] = set()

    def fetch(name: str) -> tuple[Stat, Log | None]:
        stat = files[name] or storage.storage.stat(name)
        is_wanted = name.endswith(".log") and formats.log_id(name) not in replaced
        return stat, storage.open_log(name, stat.size) if is_wanted else None

    names = sorted(files, key=lambda name: files[name] or Stat(0, 0), reverse=True)
    unread = set(names)
    with suppress(TimeoutError):
        for name, outcome in storage.each(fetch, names, WHOLE_BYTES_MAX):
            unread.remove(name)
            try:
                (size, stamp), log = result_of(outcome)
                summary.size_bytes += size
                summary.files += 1
                summary.updated_s = max(summary.updated_s, stamp / 1e9)
                if log is not None and formats.log_id(name) not in replaced:
                    replaced.update(_count(log, summary, seen))
            except FileNotFoundError:
                pass  # merged or deleted meanwhile
            except FormatError as error:
                summary.problems.append(f"{name} {error}")
            except OSError as error:
                summary.problems.append(f"{name} cannot be read: {cause_of(error)}")
    summary.problems.sort()
    if unread:
        summary.problems.append(f"{min(unread)} and {len(unread) - 1:,} more were not read: requests keep failing")
    return summary


def _count(log: Log, summary: Summary, seen: SpillingMap) -> list[bytes]:
    """Returns the ids of the logs that this one replaces."""
    for _, _, key, _ in log:
        if not key.startswith(formats.AUXILIARY_PREFIX) and seen.get(key) is None:
            seen.set(key, b"")
            summary.results += 1
    for title in log.titles.values():
        summary.function = title.function
        summary.updated_s = max(summary.updated_s, title.created_s if title.created_s < 1e11 else 0.0)
    return log.replaced()


def _answer(storage: Storage, summaries: list[Summary]) -> dict[str, Any]:
    return {
        "directory": shown(storage),
        "checkpoints": [msgspec.structs.asdict(each) for each in sorted(summaries, key=lambda each: each.function)],
        "results": sum(each.results for each in summaries),
        "size_bytes": sum(each.size_bytes for each in summaries),
    }


def list_checkpoints(storage: Storage) -> dict[str, Any]:
    """Raises CheckpointError."""
    bounded = BoundedStorage(storage)
    return _answer(storage, [_summarize(bounded, files) for files in groups_in(list_files(bounded)).values()])


def delete_checkpoints(
    storage: Storage, functions: Collection[str], confirm: Callable[[dict[str, Any]], None] = lambda answer: None
) -> dict[str, Any]:
    """Deletes those of `functions`, or all. Returns what was deleted. Unless that is nothing, `confirm` receives it
    first, and may raise. Raises CheckpointError."""
    bounded = BoundedStorage(storage)
    listing = list_files(bounded)
    groups = groups_in(listing)
    if functions:
        wanted = {formats.group_of(function): function for function in functions}
        if unknown := [function for group, function in wanted.items() if group not in groups]:
            raise CheckpointError(
                f"{shown(storage)} has no checkpoints of {unknown[0]!r}, so nothing was deleted. `ftray checkpoints "
                "list` shows the functions' names"
            )
        groups = {group: groups[group] for group in wanted}
    answer = _answer(storage, [_summarize(bounded, files) for files in groups.values()])
    if groups:
        confirm(answer)
        listing = list_files(bounded, may_be_gone=True)
        groups = {group: files for group, files in groups_in(listing).items() if group in groups}
        names = [name for files in groups.values() for name in files]
        delete_files(bounded, [name for name in names if name.endswith(".log")])  # first: no record outlives its value
        delete_files(bounded, [name for name in names if not name.endswith(".log")])
    if not functions:
        delete_files(bounded, list(filter(formats.is_run_name, listing)))
        with suppress(OSError):
            bounded.delete(formats.PROBE_NAME)
    return answer


def delete_files(storage: BoundedStorage, names: list[str]) -> None:
    """Deletes in bulk, which may hide refusals, and then one by one what is still listed. Raises CheckpointError."""
    for start in range(0, len(names), DISCARDED_MAX):
        try:
            storage.call(partial(storage.storage.discard, names[start : start + DISCARDED_MAX]), limit_s=DISCARD_S)
        except OSError:
            break
    left = _still_listed(storage, names)
    why = "the server accepts the request, but keeps the file"
    try:
        for name, outcome in storage.each(storage.storage.delete, left):
            if isinstance(outcome, IsADirectoryError):
                names.remove(name)
            elif isinstance(outcome, Exception) and not isinstance(outcome, FileNotFoundError):
                why = cause_of(outcome).rstrip(".")
    except TimeoutError as error:
        why = cause_of(error)
    if left and (left := _still_listed(storage, names)):
        more = f" (and {len(left) - 1:,} more)" if len(left) > 1 else ""
        raise CheckpointError(
            f"{shown(storage.storage)}/{left[0]}{more} cannot be deleted: {why}. Check its permissions; on S3 the role "
            "needs s3:DeleteObject"
        )


def _still_listed(storage: BoundedStorage, names: list[str]) -> list[str]:
    listed = list_files(storage, may_be_gone=True) if names else {}
    return [name for name in names if name in listed]
