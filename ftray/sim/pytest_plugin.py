"""The pytest fixture `ftray_sim`, which runs a function on the simulated cluster under faults.

    def test_each_order_is_charged_once(ftray_sim):
        def program():
            assert ftray.get(checkout.remote(ORDERS)) == 3

        ftray_sim.run(program)

Role: shell. Every pytest run loads it, so it imports the simulator only when the fixture is used.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from ftray.sim.user.verdict import Result


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("ftray")
    group.addoption("--ftray-seeds", metavar="A..B", help="the seeds of each `ftray_sim.run`, or one seed to replay")
    group.addoption("--ftray-only", metavar="NUMBERS", help="with one seed: keep only these of its faults, or none")


class Simulator:
    """What the fixture gives. Calling it is the same as `run`."""

    def __init__(self, request: pytest.FixtureRequest) -> None:
        self._config = request.config
        self._test = str(request.config.cwd_relative_nodeid(request.node.nodeid))

    def run(self, function: Any, seed: int | None = None, faults: Any = None, **options: Any) -> Result:
        """Simulates a function, as `ftray.sim.run` does. The command line overrides the seeds, and a failure names the
        command that replays it."""
        __tracebackhide__ = True
        from ftray.sim.user.api import run

        result = run(function, faults=faults, _replay=self._replay, **{"seed": seed, **options, **self._chosen()})
        print(result.output, result, sep="")
        return result

    __call__ = run

    def _chosen(self) -> dict[str, Any]:
        seeds = self._config.getoption("ftray_seeds")
        only = self._config.getoption("ftray_only")
        if seeds is None and only is None:
            return {}
        found = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", seeds or "")
        if found is None or not (only is None or (found[2] is None and re.fullmatch(r"none|\d+(,\d+)*", only))):
            pytest.exit("write --ftray-seeds 0..99, or --ftray-seeds 17 --ftray-only 1,3", pytest.ExitCode.USAGE_ERROR)
        if found[2] is not None:
            return {"seed": None, "seeds": range(int(found[1]), int(found[2]) + 1), "only": None}
        return {"seed": int(found[1]), "seeds": None, "only": only and [int(x) for x in re.findall(r"\d+", only)]}

    def _replay(self, seed: int, only: Sequence[int] | None) -> str:
        kept = "" if only is None else f" --ftray-only {','.join(map(str, only)) or 'none'}"
        return f"pytest {shlex.quote(self._test)} -s --ftray-seeds {seed}{kept}"


@pytest.fixture
def ftray_sim(request: pytest.FixtureRequest) -> Simulator:
    """Runs a function on a simulated cluster under the faults of many seeds; see `ftray.sim.run`."""
    return Simulator(request)
