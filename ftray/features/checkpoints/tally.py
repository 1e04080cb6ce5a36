"""Counts the results that a job has reused, and says why the other calls ran.

Role: pure, in the driver.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from ftray.features.checkpoints.formats import Record, decode_record
from ftray.features.checkpoints.ledger import auxiliary_key

REUSED = ""
NOT_STORED = "no result was stored for the arguments"
NO_KEY = "an argument had failed, or had no stable hash"
NAMED_MAX = 3
FUNCTIONS_MAX = 20


class Profile(msgspec.Struct):
    """An auxiliary record: the parts of a function's last key, which tell why the next one differs."""

    parts: dict[str, bytes]
    unverified: bool = False
    """The function also has records of the first release."""


def profile_key(function: str) -> bytes:
    return auxiliary_key(b"profile of " + function.encode())


def profile_record(profile: Profile) -> Record:
    return Record([msgspec.msgpack.encode(profile)])


def decode_profile(content: bytes) -> Profile:
    """From its record, if a function that has checkpoints has one. Otherwise they are the first release's."""
    try:
        (value,) = decode_record(content).values
        return msgspec.msgpack.decode(value if isinstance(value, bytes) else b"", type=Profile)
    except ValueError, msgspec.DecodeError:
        return Profile({}, unverified=True)


def changed(subjects: Sequence[str]) -> str:
    more = f" and {len(subjects) - NAMED_MAX} more" if len(subjects) > NAMED_MAX else ""
    return f"{', '.join(subjects[:NAMED_MAX])}{more} changed"


def why_missing(before: Mapping[str, bytes], now: Mapping[str, bytes]) -> str:
    """Names the first part that differs; the later ones may contain it."""
    differing = [name for name in now if before.get(name, now[name]) != now[name]]
    if ("checkpoint_version" in before) != ("checkpoint_version" in now):
        return changed(["checkpoint_version"])
    return changed(differing[:1]) if differing else NOT_STORED


class Tally:
    def __init__(self) -> None:
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)
        self._caveats: Counter[tuple[str, str]] = Counter()
        self.unmarked: Counter[str] = Counter()
        """The driver's calls of functions and methods without checkpoints."""
        self.resumed = False
        """One of the functions had checkpoints when the job began."""

    def add(self, function: str, outcome: str, earlier: bool) -> None:
        """`outcome` is `REUSED`, or why the call runs."""
        self.resumed |= earlier
        self._counts[function][outcome] += 1

    def reused(self) -> dict[str, int]:
        return {function: counts[REUSED] for function, counts in list(self._counts.items())}

    def add_caveat(self, function: str, caveat: str, count: int = 1) -> None:
        """Counts skipped calls of which the user must know something, as `Footprint.caveats` words it."""
        self._caveats[function, caveat] += count

    def summary(self) -> str:
        """Empty for a first run."""
        if not self.resumed:
            return ""
        reused = sum(counts[REUSED] for counts in self._counts.values())
        lines = []
        total = sum(counts.total() for counts in self._counts.values())
        for function, counts in self._counts.items():
            reasons = [(why, count) for why, count in counts.most_common() if why != REUSED]
            if reasons:
                text = "; ".join(f"{count:,} ran because {why}" for why, count in reasons[:NAMED_MAX])
                others = sum(count for _, count in reasons[NAMED_MAX:])
                lines.append(f"  {function}: {text}" + f"; {others:,} for other reasons" * bool(others))
        if len(lines) > FUNCTIONS_MAX:
            lines[FUNCTIONS_MAX:] = [f"  and {len(lines) - FUNCTIONS_MAX:,} more functions"]
        if self.unmarked:
            stages = [f"{name} ({count:,})" for name, count in self.unmarked.most_common(FUNCTIONS_MAX)]
            more = f" and {len(self.unmarked) - len(stages):,} more" * (len(self.unmarked) > len(stages))
            lines.append(f"  ran again, without checkpoints: {', '.join(stages)}{more}")
        for (function, caveat), count in self._caveats.most_common(FUNCTIONS_MAX):
            lines.append(f"  {function}: {count:,} skipped task{'s' * (count > 1)} had {caveat}")
        if len(self._caveats) > FUNCTIONS_MAX:
            lines.append(f"  and {len(self._caveats) - FUNCTIONS_MAX:,} more such notes")
        return "\n".join([f"reused {reused:,} of {total:,} checkpointed results", *lines])
