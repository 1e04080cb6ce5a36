"""The declarations of benchmarks: suites, their rows, the systems that a row compares, and its targets.

Role: pure data. A program is named as `module:function`, relative to its suite's package.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

OURS = "ftray"
OTHER = "other"
"""The name of another commit of ftray, as a system."""
BEST = "the best alternative"
"""Stands for a row's best other system, in a target."""
VALUE = "value"
"""The main figure of a sample, in the row's unit. For every further figure, less is better."""

RUNTIME = "runtime"
COMPARISONS = "comparisons"
LIBRARIES = "libraries"
BROWSER = "browser"
"""The environments that the Makefile installs: ftray alone, with Ray and Dask, with libraries, and with Playwright."""
PLAIN_RAY = "plain Ray"
RAY_WITH_DASHBOARD = "Ray with its dashboard"
DBOS_ENVIRONMENT = "DBOS"
"""The environments of the systems that the microbenchmarks compare with; see `environment.py`."""


class UsageError(ValueError):
    """The command line names something that does not exist, or combines options that do not fit."""


@dataclass(frozen=True, slots=True)
class Suite:
    """The properties that the rows of one sub-package share."""

    name: str
    description: str
    driver: str = ""
    """The function that starts the system and runs a row's program in the child. Its arguments are a `Request` and a
    `Recorder`. Without a driver, each program takes these two itself."""
    environment: str = RUNTIME
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The driver's parameters with their defaults. `--set` changes them."""
    mean_targets: Mapping[str, float] = field(default_factory=dict)
    """For each system, the lowest geometric mean of ftray's advantage over it."""
    root: str = "benchmarks"
    """The parent package, under which the child imports the suite."""


@dataclass(frozen=True, slots=True)
class System:
    """One side of a comparison: ftray, an alternative, or a variant of either."""

    name: str
    runs_on: str = ""
    """The system that the driver starts, if that is not `name`."""
    variant: str = ""
    """Distinguishes several entries of one system in a row."""
    program: str = ""
    """Replaces the row's program."""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """Added to the row's arguments."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """Added to the child's environment variables."""
    environment: str = ""
    """Replaces the suite's environment."""
    repeats_max: int | None = None
    budget_s: float | None = None
    """After this time a child takes no further sample."""

    @property
    def label(self) -> str:
        """The key of this system's results."""
        return f"{self.name} {self.variant}".strip()


FTRAY = System(OURS)
RAY = System("ray", variables={"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"})
"""The variable makes Ray use the loopback address, on Linux too."""
DASK = System("dask")


@dataclass(frozen=True, slots=True)
class Target:
    """A bound on the median of one of ftray's figures. A missed target is reported, and is no failure."""

    bound: float
    """With `against`, the factor by which ftray should be better. Otherwise the worst acceptable figure."""
    against: str = ""
    """The label of another system in the row, or `BEST`."""
    figure: str = VALUE
    system: str = OURS
    """Without `against`, the label of the variant of ftray whose figure is bounded."""


def within(factor: float, against: str, figure: str = VALUE) -> Target:
    """The target that ftray's figure is at most `factor` times as bad as that of another system."""
    return Target(1 / factor, against, figure)


@dataclass(frozen=True, slots=True)
class Row:
    """One benchmark."""

    suite: Suite
    name: str
    title: str
    program: str
    unit: str = "s"
    more_is_better: bool = False
    systems: Sequence[System] = (FTRAY,)
    targets: Sequence[Target] = ()
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """The program's keyword arguments."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Added to the suite's settings."""
    group: str = ""
    """A name that selects several rows."""
    default: bool = True
    """False if the row runs only when it or its group is named."""
    in_mean: bool = True
    """False if the row does not count in its suite's geometric mean."""
    repeats: int = 1
    fresh: bool = True
    """True if each sample needs a child of its own, False if one child takes several."""
    timeout_s: float = 1_800.0
    """The time limit of one child."""
    prepare: str = ""
    """A function like a driver, which runs once before the measurements, in a child of its own."""
    needs: str = ""
    """A module without which the row is skipped."""
    namespaces: bool = False
    """True if the row needs network namespaces."""

    @property
    def path(self) -> str:
        """The name that selects this row alone."""
        return f"{self.suite.name}/{self.name}"
