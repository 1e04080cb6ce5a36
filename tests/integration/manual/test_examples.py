"""The programs in docs/examples run, and print what they should."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from support.processes import ROOT, Driver

FOLDER = ROOT / "docs" / "examples"
NEEDS = {"dataframes": "pandas", "scikit_learn": "sklearn", "dask_arrays": "dask"}
ENDS = {
    "actor_tree": "13 offices, the last is head.2.2\n{'coffee': 40000, 'tea': 30000}",
    "batch_prediction": "91% of 100,000 predictions are right",
    "dask_arrays": """\
sum of the multiplication table: 249500250000
share of even numbers in it: 75%
primes by last digit: {1: 73, 2: 1, 3: 78, 5: 1, 7: 77, 9: 73}
steps from 27 to 1: 111""",
    "dataframes": "the best month was 6, in the north",
    "game_of_life": "after 40 steps it is 10 cells further:\n.....\n..#..\n...#.\n.###.\n.....",
    "hyperparameter_search": "24 trials, the best has degree 5 and an error of 0.040",
    "parameter_server": "learned: 3.0 -2.0 0.5",
    "pi": "pi is about 3.1401",
    "placement_groups": """\
desk: CREATED 1 0
studio is ready: False
2 scenes rendered on 1 GPU
captured: True
sent out: None
found: True [{'CPU': 1.0}]""",
    "scikit_learn": "n_neighbors = 15\nweights = distance\nright in 93% of the cases\n[0, 1, 4, 9, 16]",
    "strategies": """\
100 forecasts
archive: south
not in the north: south
bundles: ['south', 'north', 'south']""",
    "streaming": "20 batches\nslowest: 98 GET 499 ms",
    "web_crawler": "39 pages, links to ['/999'] lead nowhere",
    "word_count": "120,000 words, 13 different ones\n  the 17,821\n  sea 16,115\n   is 14,924",
}
"""How the output of each ends."""


def test_all_examples_are_here() -> None:
    assert {path.stem for path in FOLDER.glob("*.py")} == set(ENDS)


def installed(name: str) -> bool:
    return name not in NEEDS or importlib.util.find_spec(NEEDS[name]) is not None


def run(name: str) -> str:
    path = str(FOLDER / f"{name}.py")
    with Driver(f"import runpy; runpy.run_path({path!r}, run_name='__main__')", flags=()) as driver:
        assert driver.finish(50) == 0, driver.dump()
        driver.check_clean()
        return driver.out


@pytest.fixture(scope="module")
def outputs(request: pytest.FixtureRequest) -> Iterator[dict[str, Future[str]]]:
    """Of all that are selected and can run, two at a time."""
    chosen = [item.callspec.params["name"] for item in request.session.items if item.name.startswith("test_example[")]
    with ThreadPoolExecutor(2) as threads:
        yield {name: threads.submit(run, name) for name in chosen if installed(name)}


@pytest.mark.slow
@pytest.mark.parametrize("name", ENDS)
def test_example(name: str, outputs: dict[str, Future[str]]) -> None:
    if name not in outputs:
        assert not os.environ.get("CI"), f"{NEEDS[name]} is not installed"
        pytest.skip(f"{NEEDS[name]} is not installed")
    assert outputs[name].result().endswith(ENDS[name] + "\n")
