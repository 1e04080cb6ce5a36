"""Which settings get a warning that they have no effect."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ftray.base.config import Config
from ftray.raylet.session.ignored_settings import (
    RAY_VARIABLES,
    overruled_settings,
    unknown_variables,
    unused_ray_address,
)


@pytest.mark.parametrize(
    ("name", "value", "part"),
    [
        ("FTRAY_HEARTBEAT_TIMEOUT", "5", "did you mean FTRAY_HEARTBEAT_TIMEOUT_MS?"),
        ("FTRAY_task_max_retries", "5", "did you mean FTRAY_TASK_MAX_RETRIES?"),
        ("FTRAY_ADRESS", "a:1", "did you mean FTRAY_ADDRESS?"),
        ("FTRAY_XYZZY", "1", "no such variable"),
        ("RAY_memory_usage_threshold", "0.9", "use FTRAY_MEMORY_THRESHOLD_PERCENT"),
        ("RAY_scheduler_spread_threshold", "0", "Ray's processes"),
    ],
)
def test_a_variable_without_effect_is_named(name: str, value: str, part: str) -> None:
    (warning,) = unknown_variables({name: value})
    assert warning.startswith(f"{name} has no effect") and part in warning


def test_the_variables_of_others_are_left_alone() -> None:
    names = ("FTRAY_HEAD_SERVICE_PORT", "FTRAY_PORT_6380_TCP_PORT", "RAY_DATA_TRACE", "RAY_USAGE_STATS_ENABLED")
    assert not list(unknown_variables({**dict.fromkeys(names, "1"), "FTRAY_CHECKOUT_OF_CI": "/src"}))


def test_all_documented_and_advised_variables_are_known() -> None:
    pages = [path.read_text(encoding="utf-8") for path in (Path(__file__).parents[4] / "docs").glob("*.md")]
    names = re.findall(r"FTRAY_[A-Z_]*[A-Z]\b", " ".join([*pages, *RAY_VARIABLES.values()]))
    assert not list(unknown_variables(dict.fromkeys(names, "1")))


def test_rays_address_is_named_unless_it_asks_for_a_new_node() -> None:
    assert list(unused_ray_address({"RAY_ADDRESS": "auto"})) and not list(unused_ray_address({"RAY_ADDRESS": "local"}))


def test_only_settings_that_differ_from_the_clusters_are_named() -> None:
    cluster = Config(task_max_retries=5)
    assert not list(overruled_settings(cluster, {"FTRAY_TASK_MAX_RETRIES": "5"}, {"task_max_retries": 5}))
    warnings = list(overruled_settings(cluster, {"FTRAY_TASK_MAX_RETRIES": "x"}, {"task_max_retries": 0, "no": 1}))
    assert [" to 5" in each for each in warnings] == [True, True, False]
