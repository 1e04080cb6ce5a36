"""The program of docs/nightly-inference.md runs with the real model, and repeats only what the page says.

`make install-libraries` has downloaded the model. With `-s`, the test prints the times for the page's table.
"""

from __future__ import annotations

import os
import random
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np
from safetensors.numpy import load_file, save_file
from support.snippets import FENCE

from benchmarks.isolation import private_home

PAGE = (Path(__file__).parents[3] / "docs" / "nightly-inference.md").read_text("utf-8")
PROGRAM, UNCHANGED_SUMMARY, EDITED_SUMMARY = (block[2] for block in FENCE.finditer(PAGE))
MODELS = Path(sys.prefix, "huggingface")
WORDS = ["the", "night", "train", "leaves", "a", "quiet", "harbour", "with", "letters", "for", "every", "town"]


class Night(NamedTuple):
    written: set[str]
    """The names of the documents whose vectors were written."""
    loads: int
    summary: str


def write_documents(folder: Path, numbers: range, rng: random.Random) -> set[str]:
    """Writes documents of 150 words, and returns their names."""
    (folder / "documents").mkdir(exist_ok=True)
    for number in numbers:
        (folder / "documents" / f"{number:04}.txt").write_text(" ".join(rng.choices(WORDS, k=150)))
    return {f"{number:04}" for number in numbers}


def vectors(folder: Path) -> dict[str, int]:
    """When each vector was written."""
    return {path.stem: path.stat().st_mtime_ns for path in folder.glob("vectors/*.npy")}


def run_night(name: str, folder: Path, program: str = PROGRAM) -> Night:
    (folder / "embed.py").write_text(program)
    environment = {**os.environ, **private_home(folder / "home"), "HF_HOME": str(MODELS), "HF_HUB_OFFLINE": "1"}
    before, start = vectors(folder), time.monotonic()
    done = subprocess.run([sys.executable, "embed.py"], env=environment, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-10_000:]
    written = {stem for stem, _ in vectors(folder).items() - before.items()}
    print(f"\n{name}: {len(written)} embedded in {time.monotonic() - start:.1f} s")
    summary = re.search(r"^ftray reused .*\n(  .*\n)*", done.stderr, re.MULTILINE)
    return Night(written, done.stdout.count("model loaded"), summary[0] if summary else "")


def test_three_nights(tmp_path: Path) -> None:
    rng = random.Random(0)
    everything = write_documents(tmp_path, range(1000), rng)
    assert run_night("first", tmp_path) == (everything, 2, "")
    assert run_night("unchanged", tmp_path) == (set(), 0, UNCHANGED_SUMMARY)

    old = np.load(tmp_path / "vectors" / "0000.npy")
    edited = write_documents(tmp_path, range(0, 1000, 100), rng)
    night = run_night("1 % changed", tmp_path)
    assert (night.written, night.summary) == (edited, EDITED_SUMMARY)
    new = np.load(tmp_path / "vectors" / "0000.npy")
    assert new.shape == (384,) and not np.allclose(old, new)


def test_other_changes(tmp_path: Path) -> None:
    """The second model is a copy of the first, whose weights the test can change."""
    rng = random.Random(0)
    write_documents(tmp_path, range(6), rng)
    (snapshot,) = MODELS.glob("hub/*/snapshots/*")
    shutil.copytree(snapshot, tmp_path / "model")
    program, count = re.subn(r"(?m)^MODEL = .*", 'MODEL = "model"', PROGRAM)
    assert count == 1 and "range(2)" in program
    program = program.replace("range(2)", "range(1)")
    run_night("the hub's model", tmp_path)
    assert len(run_night("another MODEL", tmp_path, program).written) == 6

    (tmp_path / "documents" / "0000.txt").unlink()
    night = run_night("a removed document, and a larger pool", tmp_path, program.replace("range(1)", "range(3)"))
    assert (night.written, night.loads) == (set(), 0) and "0000" not in vectors(tmp_path)

    added = write_documents(tmp_path, range(6, 7), rng)
    (tmp_path / "vectors" / "0001.npy").unlink()
    (tmp_path / "vectors" / "0002.npy").write_bytes(b"overwritten")
    assert run_night("an added document, and lost vectors", tmp_path, program).written == {*added, "0001", "0002"}

    path = tmp_path / "model" / "model.safetensors"
    weights = load_file(path)
    weights["embeddings.LayerNorm.bias"] += 1
    save_file(weights, path, {"format": "pt"})
    assert len(run_night("new weights", tmp_path, program).written) == 6
