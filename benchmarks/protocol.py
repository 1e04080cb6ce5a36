"""The runner's request to a child process, and the child's answers.

Role: shell, standard library only, because Ray's interpreter lacks our dependencies. The child appends a line of JSON
to a file for each sample, so the samples of a slow system survive its timeout.
"""

from __future__ import annotations

import importlib
import json
import time
from collections.abc import Generator, Mapping
from contextlib import closing
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from benchmarks.rows import VALUE

Sample = Mapping[str, float]
"""The figures of one measurement, by name. The main one is `VALUE`."""


@dataclass(frozen=True, slots=True)
class Request:
    """The work of one child. `driver` and `program` are absolute names, as `module:function`."""

    driver: str
    program: str
    system: str
    arguments: dict[str, Any]
    settings: dict[str, Any]
    scale: float
    repeat: int
    """The number of the first sample, from 0. All systems get the same numbers, so it can serve as a seed."""
    count: int
    """The number of samples."""
    budget_s: float
    output: str
    """The file for the answers."""

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Self:
        return cls(**json.loads(text))


@dataclass(slots=True)
class Answers:
    """The answers that one child has recorded."""

    samples: list[Sample] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    unfinished: bool = False
    checksum: str | None = None


class Recorder:
    """The child's end of the file of answers."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._deadline = time.monotonic() + request.budget_s

    def sample(self, sample: float | Sample) -> None:
        """Records one measurement: its main figure alone, or all figures."""
        self._write("sample", sample if isinstance(sample, Mapping) else {VALUE: sample})

    def take(self, samples: Generator[float | Sample]) -> None:
        """Records the requested number of samples: at least one, but none that would probably exceed the budget."""
        with closing(samples):
            for _ in range(self._request.count):
                started = time.monotonic()
                self.sample(next(samples))
                now = time.monotonic()
                if now + (now - started) > self._deadline:
                    return

    def note(self, text: str) -> None:
        """Records something that the reader of the figures should know."""
        self._write("note", text)

    def checksum(self, text: str) -> None:
        """Records a digest of the program's result, which must be the same for all systems and repeats."""
        self._write("checksum", text)

    def unfinished(self) -> None:
        """Records that the program ran without an error, but did not end within the benchmark's own limit."""
        self._write("unfinished", True)

    def _write(self, kind: str, content: object) -> None:
        with open(self._request.output, "a", encoding="utf-8") as file:
            file.write(json.dumps([kind, content]) + "\n")


def read_answers(path: Path) -> Answers:
    answers = Answers()
    for line in path.read_text(encoding="utf-8").splitlines():
        kind, content = json.loads(line)
        if kind == "sample":
            answers.samples.append(content)
        elif kind == "note":
            answers.notes.append(content)
        elif kind == "checksum":
            answers.checksum = content
        else:
            answers.unfinished = True
    return answers


def load(name: str) -> Any:
    """Imports the function `module:function`."""
    module, _, function = name.partition(":")
    return getattr(importlib.import_module(module), function)
