"""The evidence that a job's workers have reported, and the records that store it.

Role: pure, in the driver. A *source* is a function or actor class with its site: where it may run, and in which runtime
environment. Before a worker returns a result, it reports what it has used for that source so far, if that is news. So
when a result is committed, the reports of its source, and of the sources that this one has called, cover all that went
into it. Their list is the result's *basis*. Reports and bases are auxiliary records, and a result names its basis.

Rejected: evidence inside each result (most calls have the same, and results of unmarked tasks and actors would need it
too).
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from ftray.base.wire.placement import Where
from ftray.features.checkpoints.formats import AUXILIARY_PREFIX, KEY_BYTES, Record

NOTHING = b"\0"
"""The basis of a result that depends on nothing but its key."""
SIMULATED = b"\1"
"""The basis of a result from the simulator, whose processes share one interpreter. It holds only there."""


class Site(msgspec.Struct, frozen=True, array_like=True):
    resources: tuple[str, ...] = ()
    """The required resources that not every node has."""
    where: Where | None = None
    environment: str = ""
    """JSON: the runtime environment as the program gives it, over the job's."""


Basis = list[tuple[bytes, Site | None]]
"""The keys of reports, and their sites; None for the site of the result's own function."""


def auxiliary_key(content: bytes) -> bytes:
    return AUXILIARY_PREFIX + blake2b(content, digest_size=KEY_BYTES - len(AUXILIARY_PREFIX)).digest()


class _Source:
    def __init__(self) -> None:
        self.reports: dict[bytes, tuple[bytes, Site | None]] = {}
        """By worker: its last, which covers its earlier ones. The key is empty if it has nothing to show."""
        self.site: Site | None = None
        self.callees: set[bytes] = set()


class Ledger:
    def __init__(self) -> None:
        self._sources: dict[bytes, _Source] = {}
        self._contents: dict[bytes, bytes] = {}
        self._doubts: dict[bytes, str] = {}
        self._bases: dict[bytes, bytes] = {}
        self._stored: set[tuple[str, bytes]] = set()

    def _source(self, source: bytes) -> _Source:
        self._bases.clear()
        return self._sources.setdefault(source, _Source())

    def on_report(self, source: bytes, worker: bytes, site: bytes, evidence: bytes, doubt: str) -> None:
        key = auxiliary_key(evidence) if evidence else b""
        self._contents[key] = evidence
        if doubt:
            self._doubts[key] = doubt
        known = self._source(source)
        known.site = msgspec.msgpack.decode(site, type=Site)
        known.reports[worker] = (key, None)

    def on_reused(self, source: bytes, own_site: bytes, site: bytes, evidence: bytes) -> None:
        """A task uses a stored result of the source, and so depends on this report of an earlier job. `site` is empty
        for the source's own."""
        key = auxiliary_key(evidence)
        self._contents[key] = evidence
        known = self._source(source)
        known.site = msgspec.msgpack.decode(own_site, type=Site)
        known.reports[key + site] = key, msgspec.msgpack.decode(site, type=Site) if site else None

    def on_call(self, caller: bytes, callee: bytes) -> None:
        self._source(caller).callees.add(callee)

    def basis_of(self, function: str, source: bytes) -> tuple[bytes, list[tuple[bytes, Record]], str]:
        """What a result's record names; the records that must be stored before it; and why it will not be used, if
        that is new. The first is empty if no worker has reported."""
        if (known := self._bases.get(source)) is not None:
            return known, [], ""
        if source not in self._sources or not self._sources[source].reports:
            return b"", [], ""
        found: dict[bytes, tuple[bytes, Site | None]] = {}
        ahead = [source]
        seen = {source}
        for each in ahead:
            if (callee := self._sources.get(each)) is not None:
                for report, site in callee.reports.values():
                    if report:
                        entry = report, site or (None if each == source else callee.site)
                        found[msgspec.msgpack.encode(entry)] = entry
                ahead += sorted(callee.callees - seen)
                seen |= callee.callees
        basis = [found[name] for name in sorted(found)]
        content = msgspec.msgpack.encode(basis)
        key = self._bases[source] = auxiliary_key(content) if basis else NOTHING
        contents = {report: self._contents[report] for report, _ in basis} | ({key: content} if basis else {})
        records = [(name, Record([data])) for name, data in contents.items() if (function, name) not in self._stored]
        self._stored.update((function, name) for name in contents)
        return key, records, next((self._doubts[report] for report, _ in basis if report in self._doubts), "")
