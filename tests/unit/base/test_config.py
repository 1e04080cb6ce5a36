"""Settings that depend on each other, and those of clusters that another release has made."""

from __future__ import annotations

import msgspec

from ftray.base.config import Config, config_from, settings_of_cluster


def test_a_node_is_late_as_far_as_the_other_settings_allow() -> None:
    assert Config().node_late_ms == 1_000
    assert Config(heartbeat_timeout_ms=300).node_late_ms == 300
    assert Config(heartbeat_period_ms=2_000).node_late_ms == 6_000


def test_an_older_clusters_settings_are_understood() -> None:
    stored = msgspec.structs.asdict(Config(lease_linger_ms=7))
    assert settings_of_cluster(stored) == stored
    del stored["heartbeat_late_ms"]
    chosen = {**stored, "heartbeat_timeout_ms": 3_000}
    assert config_from({}, settings_of_cluster(chosen)).heartbeat_timeout_ms == 3_000
    left_alone = {**stored, "heartbeat_timeout_ms": 1_000}
    assert config_from({}, settings_of_cluster(left_alone)) == Config(lease_linger_ms=7)


def test_settings_of_a_newer_cluster_that_are_not_known_here_are_left_out() -> None:
    stored = {**msgspec.structs.asdict(Config()), "warp_factor": 9}
    assert config_from({}, settings_of_cluster(stored)) == Config()


def test_the_heartbeat_timeout_serves_for_protected_nodes_too_if_it_alone_is_set() -> None:
    assert config_from({}).node_timeout_max_ms == 60_000
    assert config_from({"FTRAY_HEARTBEAT_TIMEOUT_MS": "10000"}).node_timeout_max_ms == 10_000
    both = {"heartbeat_timeout_ms": 2_000, "heartbeat_timeout_protected_ms": 5_000}
    assert config_from({}, both).node_timeout_max_ms == 5_000
    for stored_ms, expected_ms in ((10_000, 60_000), (3_000, 3_000)):
        earlier_release = {"heartbeat_late_ms": 1_000, "heartbeat_timeout_ms": stored_ms}
        assert config_from({}, settings_of_cluster(earlier_release)).node_timeout_max_ms == expected_ms
