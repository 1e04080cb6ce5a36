"""Application metrics from the recording call to the page that Prometheus reads. No processes."""

from __future__ import annotations

import json
import math
import pickle
import sys
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families
from support.models.texts import ENCODABLE

from ftray.base.wire import metrics as wire
from ftray.base.wire.metrics import Descriptor, Series, decode_report, encode_report
from ftray.operations.admin.metric_families import build
from ftray.operations.admin.metrics import NodeSamples, sum_samples
from ftray.operations.dashboard.routes.metrics import render
from ftray.owner.shell.runtime.metrics import recorder
from ftray.raylet.admin import metric_store
from ftray.raylet.admin.metric_store import MetricStore
from ftray.util.metrics import Counter, Gauge, Histogram


@pytest.fixture(autouse=True)
def fresh_recorder():
    kept = dict(vars(recorder))
    recorder.reset()
    yield
    vars(recorder).update(kept)


def report(store, worker_id=b"w", now_ms=0.0):
    store.add(worker_id, decode_report(encode_report(recorder.take_changes())), now_ms)


def page(store=None, now_ms=0.0):
    """{(sample name, sorted label values without the node's): value}"""
    report(store := store or MetricStore(), now_ms=now_ms)
    text = render(build(None, {}, {"n": json.loads(json.dumps(store.describe(now_ms)))}, {})).decode()
    samples = [each for family in text_string_to_metric_families(text) for each in family.samples]
    found = {(x.name, *(f"{k}={v}" for k, v in sorted(x.labels.items()) if k != "node_id")): x.value for x in samples}
    assert len(found) == len(samples), text
    return found


def test_counters_and_histograms_are_summed_over_reports_and_processes():
    store = MetricStore()
    counter = Counter("requests", tag_keys=("a", "b")).set_default_tags({"a": "1", "b": "2"})
    histogram = Histogram("latency", boundaries=[10, 1])
    for worker_id in (b"w", b"w", b"x"):
        counter.inc()
        counter.inc(2.5, {"b": "3"})
        for value in (1, 5, 50, math.nan):
            histogram.observe(value)
        report(store, worker_id)
    store.on_process_gone(b"x", 0.0)
    found = page(store, 1e9)
    assert (found["ftray_requests_total", "a=1", "b=2"], found["ftray_requests_total", "a=1", "b=3"]) == (3, 7.5)
    assert [found["ftray_latency_bucket", f"le={le}"] for le in ("1.0", "10.0", "+Inf")] == [3, 6, 12]
    assert (found["ftray_latency_count",], found["ftray_latency_sum",]) == (12, 168)


def test_a_gauge_is_its_process_s_and_outlives_it_briefly():
    store = MetricStore()
    gauge = Gauge("depth")
    for worker_id, value in ((b"\1", 4), (b"\1", -math.inf), (b"\2", 7)):
        gauge.set(value)
        gauge.set(None)
        report(store, worker_id)
    store.on_process_gone(b"\2", 0.0)
    assert page(store)["ftray_depth", "worker_id=02"] == 7
    later = page(store, metric_store.GAUGE_LINGER_MS)
    assert {key: value for key, value in later.items() if "depth" in key[0]} == {
        ("ftray_depth", "worker_id=01"): -math.inf
    }


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (ValueError, lambda: Counter("")),
        (TypeError, lambda: Counter("c", tag_keys="a")),
        (TypeError, lambda: Counter("c", tag_keys=["a"])),
        (TypeError, lambda: Counter("c", tag_keys=(1,))),
        (ValueError, lambda: Counter("c").inc(0)),
        (ValueError, lambda: Counter("c").inc(math.nan)),
        (TypeError, lambda: Counter("c").inc("1")),
        (ValueError, lambda: Counter("c", tag_keys=("a",)).inc()),
        (TypeError, lambda: Counter("c", tag_keys=("a",)).inc(tags={"a": 1})),
        (ValueError, lambda: Gauge("g").set_default_tags({"a": "1"})),
        (TypeError, lambda: Gauge("g", tag_keys=("a",)).set_default_tags({"a": 1})),
        (TypeError, lambda: Gauge("g").set([1])),
        (ValueError, lambda: Histogram("h")),
        (ValueError, lambda: Histogram("h", boundaries=[1, 0])),
        (TypeError, lambda: Histogram("h", boundaries=[1]).observe(None)),
    ],
)
def test_invalid_calls_raise_and_record_nothing(error, call):
    with pytest.raises(error):
        call()
    assert not recorder.changed


def test_an_invalid_name_warns_and_records_nothing():
    with pytest.warns(UserWarning, match="Invalid metric name"):
        Counter("a-b\n").inc()
    assert not recorder.changed


def test_a_pickled_metric_keeps_its_description_and_default_tags():
    histogram = Histogram("h", "what", [1.0], ("a",)).set_default_tags({"a": "b"})
    info = {"name": "h", "description": "what", "tag_keys": ("a",), "default_tags": {"a": "b"}, "boundaries": [1.0]}
    assert pickle.loads(pickle.dumps(histogram)).info == info


def test_no_update_is_lost_between_threads_and_reports():
    store = MetricStore()
    interval = sys.getswitchinterval()
    threads = [threading.Thread(target=lambda: [Counter("c").inc() for _ in range(2_000)]) for _ in range(3)]
    sys.setswitchinterval(1e-5)
    try:
        for thread in threads:
            thread.start()
        while any(thread.is_alive() for thread in threads):
            report(store)
    finally:
        sys.setswitchinterval(interval)
    assert page(store)["ftray_c_total",] == 6_000


def test_the_first_definition_of_a_name_wins_and_the_runtime_s_come_first():
    Histogram("h", boundaries=[1]).observe(1)
    Histogram("h", boundaries=[2]).observe(1)
    Gauge("h_count").set(9)
    Gauge("node_up").set(9)
    found = page()
    assert (found["ftray_h_count",], found["ftray_node_up",], found["ftray_cluster_conflicting_series",]) == (1, 1, 3)


def test_odd_tags_stay_text():
    text = 'a"} 1\n# TYPE x\\ é'
    Counter("c", "two\nlines", ("le", "my-key")).inc(tags={"le": text, "my-key": "\ud800"})
    assert page()["ftray_c_total", "my_key=\\ud800", f"tag_le={text}"] == 1


NAMES = st.sampled_from(["a", "a_total", "a_sum", "a_bucket", "a:sum", "a_created", "_total", "node_up"])
KEYS = st.sampled_from(["", "k", "k-", "k_", "le", "node_id", "__name__", "1"])


@settings(max_examples=30)
@given(
    st.lists(st.tuples(st.integers(0, 3), NAMES, st.dictionaries(KEYS, st.text(ENCODABLE, max_size=3)), st.floats()))
)
def test_nothing_that_is_recorded_breaks_the_page(updates):
    recorder.reset()
    for kind, name, tags, value in updates:
        if kind == 0:
            Counter(name).inc(1, tags)
        elif kind == 1:
            Gauge(name).set(value, tags)
        else:
            Histogram(name, boundaries=[kind]).observe(value, tags)
    assert page()["ftray_node_up",] == 1


def test_a_metric_with_too_many_series_leaves_room_for_others(monkeypatch):
    monkeypatch.setattr(wire, "METRIC_SAMPLES_MAX", 3)
    for number in range(5):
        Counter("many").inc(tags={"n": str(number)})
    Counter("other").inc()
    found = page()
    assert sum(key[0] == "ftray_many_total" for key in found) == 3
    assert (found["ftray_other_total",], found["ftray_node_dropped_metric_updates_total",]) == (1, 2)


def test_a_full_node_makes_room_only_by_dropping_stale_series(monkeypatch):
    monkeypatch.setattr(wire, "SAMPLES_MAX", 2)
    store = MetricStore()
    for name, now_ms in (("old", 0.0), ("used", 1.0), ("refused", 2.0), ("new", metric_store.STALE_MS)):
        store.add(b"w", [Series(Descriptor(name, "counter"), (), [1.0])], now_ms)
    assert [row[0].name for row in store.describe(metric_store.STALE_MS)["application"]] == ["used", "new"]


def node_samples(hostname, last_s, *samples):
    sizes = ("cpu_percent", "memory_total_bytes", "store_total_bytes", "cpus_used", "cpus_total")
    return NodeSamples(hostname, [wire.Sample(at, **dict.fromkeys(sizes, used)) for at, used in samples], last_s)


def test_the_cluster_s_samples_are_summed_on_one_grid():
    old = node_samples("a", 100, (91, 1), (96, 2), (100, 3))
    new = node_samples("b", 100, (1097, 10), (1100, 20))  # Its clock is ahead.
    shared = sum_samples([old, old, new], 100, 5, 60)[-1]
    assert (shared["memory_total_bytes"], shared["store_total_bytes"]) == (23, 26)
    sums = sum_samples([old, new], 100, 5, 60)
    assert [(x["time_s"], x["resources_used"]["CPU"], x["cpu_percent"]) for x in sums] == [
        (90, 1, 1), (95, 12, 6), (100, 23, 11.5),
    ]  # fmt: skip


def test_a_dead_node_counts_in_the_past_but_not_in_the_present():
    alive = node_samples("a", 100, *((at, 1) for at in range(81, 100, 5)), (100, 1))
    for last_s, expected in ((88, [1, 9, 9, 1, 1]), (99, [1, 1, 1, 9, 1])):
        sums = sum_samples([alive, node_samples("b", last_s, (last_s, 8))], 100, 5, 60)
        assert [x["resources_total"]["CPU"] for x in sums] == expected
