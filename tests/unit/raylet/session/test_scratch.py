"""Where a test cluster's sessions go."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from ftray.raylet.session import folders, scratch


def test_scratch_folders_are_side_by_side_in_the_named_root(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as root:
        monkeypatch.setenv("FTRAY_SESSION_ROOT", root)
        os.mkdir(f"{root}/program_of_the_user")
        with scratch.folder() as first:
            monkeypatch.setenv("FTRAY_SESSION_ROOT", first)
            with scratch.folder() as second:
                assert os.path.dirname(first) == os.path.dirname(second) == root
        assert os.listdir(root) == ["program_of_the_user"]


def test_a_root_too_long_for_sockets_gives_a_warning(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("FTRAY_SESSION_ROOT", str(tmp_path / ("long" * 10)))
    with scratch.folder() as folder:
        assert os.path.dirname(folder) == folders.default_root()
    assert "FTRAY_SESSION_ROOT is ignored" in caplog.text
