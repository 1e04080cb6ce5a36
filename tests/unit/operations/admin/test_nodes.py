"""Asking many nodes for the first rows of a list."""

from __future__ import annotations

import random
from types import SimpleNamespace

import msgspec
import pytest

from ftray.base.wire.node_calls import NodeReply
from ftray.base.wire.node_queries import GetMemory
from ftray.operations.admin.nodes import SHARE_MIN, ClusterView

LIMIT = 50


def first_rows(held):
    """The first rows as the nodes' answers have them, and how many rows were sent."""
    sent = []

    def ask(queries, timeout_s, is_abandoned):
        answers = [sorted(held[number])[: query.limit] for number, query in queries]
        sent.extend(answers)
        return [NodeReply(query, "", msgspec.json.encode(each)) for (_, query), each in zip(queries, answers)]

    connection = SimpleNamespace(address=SimpleNamespace(session=None), ask=ask)
    view = ClusterView(connection, 1, [SimpleNamespace(node_id=bytes([n]), endpoint=n) for n in range(len(held))])
    answers = view.ask_first(GetMemory, LIMIT, LIMIT, lambda answer: [answer])
    assert len(answers) == len(held)
    return sorted(key for _, each in answers for key in each)[:LIMIT], sum(map(len, sent))


@pytest.mark.parametrize("seed", range(20))
def test_they_are_the_first_of_all_rows_wherever_those_are(seed):
    rng = random.Random(seed)
    sizes = [rng.choice((3, 200)) if rng.random() < (seed + 1) / 40 else 0 for _ in range(40)]
    held = [[rng.randrange(spread) for _ in range(size)] for size in sizes for spread in [rng.choice((5, 100, 9999))]]
    assert first_rows(held)[0] == sorted(key for each in held for key in each)[:LIMIT]


def test_nodes_with_equal_shares_send_few_rows():
    assert first_rows([range(100)] * 100)[1] == 100 * SHARE_MIN
