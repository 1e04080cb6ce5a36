"""Which answers at the heads' addresses show that a cluster is gone."""

from __future__ import annotations

import pytest

from ftray.raylet.cluster.cluster_end import CONFIRM_MS, REPLACED, VANISHED, ClusterEnd, HeadAnswer

UNKNOWN, CLOSED, FOREIGN = HeadAnswer


@pytest.mark.parametrize(
    ("answers", "closed_is_final", "verdict"),
    [
        ([UNKNOWN], True, ""),
        ([CLOSED], False, ""),
        ([CLOSED, CLOSED, CLOSED], False, ""),
        ([FOREIGN, CLOSED, UNKNOWN], False, ""),
        ([CLOSED], True, VANISHED),
        ([FOREIGN], False, REPLACED),
        ([FOREIGN, CLOSED, CLOSED], False, REPLACED),
        ([FOREIGN, FOREIGN, UNKNOWN], False, REPLACED),
    ],
)
def test_only_lasting_evidence_ends_a_cluster(answers, closed_is_final, verdict):
    end = ClusterEnd()
    assert end.verdict(answers, closed_is_final, 1e6) == ""
    assert end.verdict(answers, closed_is_final, 1e6 + CONFIRM_MS) == verdict


def test_evidence_that_was_interrupted_must_last_again():
    end = ClusterEnd()
    answers = (FOREIGN, UNKNOWN, FOREIGN, FOREIGN)
    assert [end.verdict([each], False, step * CONFIRM_MS) for step, each in enumerate(answers)] == [
        "",
        "",
        "",
        REPLACED,
    ]
