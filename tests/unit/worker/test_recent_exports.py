"""The submitter's cache of exported functions is bounded."""

from __future__ import annotations

from ftray.owner.shell.rpc.function_table import PERMANENT_BYTES, RELEASE_BYTES, HeldCode, RecentExports


def test_the_oldest_exports_are_evicted_and_the_newest_is_always_kept():
    exports = RecentExports(10)
    for name in (b"a", b"b", b"a", b"c"):
        exports.add(name, name * 4)
    assert [exports.get(name) for name in (b"a", b"b", b"c")] == [b"aaaa", None, b"cccc"]
    exports.add(b"d", b"d" * 11)
    assert [exports.get(name) for name in (b"a", b"c", b"d")] == [None, None, b"d" * 11]


def test_code_is_released_in_batches_when_its_last_export_is_gone() -> None:
    held = HeldCode()
    assert held.add(b"first", PERMANENT_BYTES) is None
    size = RELEASE_BYTES // 2
    exports = [held.add(name, size) for name in (b"shared", b"shared", b"again", b"dropped", b"kept")]
    held.kept.add(b"kept")
    del exports[1:3]
    assert held.take_unused() == []
    exports[1:] = [held.add(b"again", size)]
    assert held.take_unused() == [b"dropped"]
    exports.clear()
    assert sorted(held.take_unused()) == [b"again", b"shared"] and held.size_bytes == 0
