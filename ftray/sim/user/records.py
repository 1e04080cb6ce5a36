"""What the searching process and the process of one run tell each other.

Role: plain data, which is pickled.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ftray.chaos.aiming import Aim, Site
from ftray.chaos.verdicts.diagnosis import Hit
from ftray.chaos.verdicts.observation import Observation

CPU_LIMIT_S = 30.0
ALIAS = "ftray.compat.install"
"""Among libraries: `ray` means ftray."""


class SimulationError(Exception):
    """The program cannot be simulated, for a reason that the message names."""


@dataclass(frozen=True, kw_only=True)
class Program:
    """What to run, and on which cluster. One of `path`, `module` and `function` is set."""

    name: str
    path: str = ""
    module: str = ""
    function: bytes = b""
    """The pickled function, with its arguments."""
    arguments: tuple[str, ...] = ()
    folder: str
    """Where the program was started. Its files are the program's inputs."""
    import_path: tuple[str, ...]
    sources: dict[str, tuple[str, bool]] = field(default_factory=dict)
    """The caller's own modules by name: the file, and whether pytest has rewritten its assertions."""
    environment: dict[str, str]
    nodes: int | None = None
    num_cpus: float | None = None
    compare: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()
    cpu_limit_s: float = CPU_LIMIT_S
    libraries: tuple[str, ...] = ()
    """The libraries that the program is known to need."""
    asserts: bool = False
    """Whether the function checks its own results."""


@dataclass(frozen=True, kw_only=True)
class Order:
    """Everything that decides a run."""

    program: Program
    seed: int
    faults: tuple[Aim, ...] = ()
    spot: bool = False
    """The nodes are labelled as spot machines."""
    libraries: tuple[str, ...] = ()
    """Modules to import before the run."""
    left_out: tuple[str, ...] = ()
    """Files of the program's folder that are not inputs."""
    downloads: tuple[tuple[str, str], ...] = ()
    """The URLs of checkpoint directories, each with the folder that has its files."""
    steps_max: int | None = None
    cpu_limit_s: float = CPU_LIMIT_S
    debug: bool = False
    """`breakpoint()` stops, at the caller's terminal."""
    breakpoints: tuple[tuple[str, int, str | None], ...] = ()
    """The breakpoints of the pdb that runs the caller: file, line and condition."""


@dataclass(kw_only=True)
class Outcome:
    """What happened in a run."""

    observation: Observation = field(default_factory=Observation)
    transcript: str = ""
    """The end of what the program and its tasks printed."""
    value: bytes | None = None
    """What the function returned, pickled."""
    refusal: str = ""
    """Why the run could not be simulated."""
    excuse: str = ""
    """The retry limit that a fault has used up after all. A failure of this run proves nothing."""
    fired: list[Aim] = field(default_factory=list)
    hits: list[Hit] = field(default_factory=list)
    """One for each of `fired`."""
    story: list[str] = field(default_factory=list)
    spared: list[str] = field(default_factory=list)
    """What a fault has left alone, and why."""
    sites: dict[str, Site] = field(default_factory=dict)
    out_of_time: bool = False
    """Whether the run was stopped by its CPU limit, at a point that depends on the machine."""
    libraries: tuple[str, ...] = ()
    """The libraries that the run had to import."""
    overwritten: tuple[str, ...] = ()
    """Files of the program's folder that it wrote without reading them first."""
    outside: tuple[str, ...] = ()
    """The files outside its working directory that the run wrote."""
    urls: tuple[str, ...] = ()
    """The URLs of the checkpoint directories that the run asked for."""
    cluster: str = ""
    log: list[str] = field(default_factory=list)
    trace: str = ""
    steps: int = 0
    cpu_s: float = 0.0
    quit: bool = False
    """The user left the debugger with `quit`."""
