"""Early calls that version 0.2.0 has recorded are still recognised."""

from __future__ import annotations

from ftray.features.durable.log.outgoing_calls import OutgoingCalls
from ftray.features.durable.log.records import DurableLog, Source, SourceKind
from ftray.features.durable.log.similarity import Similarity, compare

RECORD_OF_5331CEC = bytes.fromhex(
    "9901c40173909080808096808081c4036b657997c4056163746f72a4706f7374a6422e706f737401c40461726773930001029392c40172c406"
    "726573756c7492c40170c40664696765737492c40166c40080808000"
)
"""One early call with a result, a put and a borrowed object."""
RESULT = Source(b"new result", SourceKind.RESULT, b"origin", b"family")
PUT = Source(b"new put", SourceKind.PUT, b"digest")
FIXED = Source(b"f")


def similarity_of(*sources):
    logic = OutgoingCalls(DurableLog.restore([RECORD_OF_5331CEC]), 1 << 20)
    ((_, early),) = logic.candidates(b"actor", "post", b"args", sources)
    return compare(early, sources, {}, lambda source: False)


def test_a_record_without_sources_accepts_any_result_or_box():
    assert similarity_of(RESULT, PUT, FIXED) is Similarity.SAME
    assert similarity_of(Source(b"box", SourceKind.BOX, b"outline"), PUT, FIXED, RESULT) is Similarity.SAME


def test_a_record_without_sources_tells_puts_and_borrowed_objects_apart():
    assert similarity_of(PUT, PUT, FIXED) is Similarity.DIFFERENT
    assert similarity_of(RESULT, Source(b"new put", SourceKind.PUT, b"other"), FIXED) is Similarity.DIFFERENT
    assert similarity_of(RESULT, PUT, Source(b"other")) is Similarity.DIFFERENT
