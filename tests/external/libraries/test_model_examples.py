"""The programs in docs/examples/libraries run with the real model, which `make install-libraries` has downloaded."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from external.libraries.harness import run_to_end

FOLDER = Path(__file__).parents[3] / "docs" / "examples" / "libraries"
ENDS = {"serve_model": "no answer was wrong", "embed_table": "each of 2000 texts has one vector"}


@pytest.mark.parametrize("name", ENDS)
def test_example(name: str, tmp_path: Path) -> None:
    model = {"HF_HOME": os.path.join(sys.prefix, "huggingface"), "HF_HUB_OFFLINE": "1"}
    assert ENDS[name] in run_to_end([str(FOLDER / f"{name}.py")], tmp_path, model)
