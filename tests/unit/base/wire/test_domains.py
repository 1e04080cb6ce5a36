"""The labels that place a node in a failure domain."""

from __future__ import annotations

import pytest

from ftray.base.wire.domains import ENDS_LABEL, MARKET_LABEL, check_labels, end_of, market_warning


@pytest.mark.parametrize("text", ["tomorrow", "2026-12-31T10:00", "1798711200000", "-5", "1e9"])
def test_an_end_that_is_no_time_is_refused(text):
    with pytest.raises(ValueError, match="not a time in seconds"):
        check_labels({ENDS_LABEL: text})


@pytest.mark.parametrize(("text", "end_s"), [("1798711200", 1798711200), (" 1798711200.5\n", 1798711200.5), ("", 0)])
def test_an_end_may_come_from_a_shell_variable(text, end_s):
    check_labels({ENDS_LABEL: text})
    assert end_of({ENDS_LABEL: text}) == end_s


def test_only_an_unknown_market_type_gets_a_warning():
    assert "'spto'" in market_warning({MARKET_LABEL: "spto"})
    assert not any(market_warning(labels) for labels in ({}, {MARKET_LABEL: "SPOT"}, {MARKET_LABEL: "ON_DEMAND"}))
