"""The scheduler passes the oracle of `python -m property_tests.searches scheduling` on each kind of program."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from ftray.base.config import Config
from property_tests.searches.commands.scheduling import scheduling
from property_tests.searches.scheduling.kinds import KINDS, draw_program
from property_tests.searches.scheduling.runner import DELAY_SETTINGS, run_program
from property_tests.searches.scheduling.search import SchedulingSearch

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("kind", KINDS)
def test_no_cpu_idles_and_nobody_starves(kind):
    result = SchedulingSearch((kind,)).run(2)
    assert result.ok, str(result)


@pytest.mark.parametrize("seed", [100554, 100600])
def test_released_producers_do_not_start_on_the_node_whose_store_is_full(seed):
    result = SchedulingSearch(("wait_loop",)).run(seed)
    assert result.ok, str(result)


@pytest.mark.parametrize("seed", [200486, 201084, 301203])
def test_held_producers_start_in_the_order_in_which_an_actor_reads(seed):
    result = SchedulingSearch(("task_source",)).run(seed)
    assert result.ok, str(result)


def test_each_scaled_timer_is_a_setting():
    assert set(DELAY_SETTINGS) <= set(Config.__struct_fields__)


def test_the_record_shows_the_spills_of_a_pipeline_without_backpressure():
    report = run_program(draw_program("wait_loop", 1), 1, {"throttle_producers": 0})
    assert report.ok, report.message
    assert report.value.spilled_bytes > 0


def test_one_seed_prints_its_timeline():
    result = CliRunner().invoke(scheduling, ["--kinds", "priorities", "--seed", "1"])
    assert result.exit_code == 0, result.output
    assert "starts task ranked#0 of main" in result.output
