"""Each run under test starts from the same checkpoints (ftray/raylet/session/checkpoint_copies.py)."""

from __future__ import annotations

from pathlib import Path

import pytest

from ftray.exceptions import CheckpointError
from ftray.raylet.session import checkpoint_copies


def contents(folder: str | Path) -> dict[str, bytes]:
    return {name: path.read_bytes() for name, path in checkpoint_copies.files_of(str(folder))}


@pytest.mark.parametrize("form", ["saved", "{}/saved", "file://{}/saved", "~/saved", "local://{}/saved"])
def test_each_run_gets_what_the_directory_had(form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if form.startswith("local"):
        pytest.importorskip("fsspec")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "saved" / "inner").mkdir(parents=True)
    (tmp_path / "saved" / "inner" / "log").write_bytes(b"old")
    location = form.format(tmp_path)
    root = tmp_path / "harness"
    first = checkpoint_copies.private(location, str(root / "1"))
    Path(first, "inner", "log").write_bytes(b"changed")
    Path(first, "new").touch()
    assert checkpoint_copies.private(location, str(root / "1")) == first
    second = checkpoint_copies.private(location, str(root / "2"))
    assert contents(second) == contents(tmp_path / "saved") == {"inner/log": b"old"}
    assert checkpoint_copies.used(str(root)) == [location]


def test_a_missing_directory_exists_only_during_the_command(tmp_path: Path) -> None:
    root = tmp_path / "harness"
    location = tmp_path / "new" / "saved"
    assert contents(checkpoint_copies.private(str(location), str(root / "1"))) == {}
    assert location.is_dir() and checkpoint_copies.used(str(root)) == []
    checkpoint_copies.remove_stand_ins(str(root))
    assert list(tmp_path.iterdir()) == [root]


def test_what_cannot_be_copied_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "log").write_bytes(b"large")
    monkeypatch.setattr(checkpoint_copies, "BYTES_MAX", 4)
    for location in (tmp_path / "saved", tmp_path / "saved" / "log", "nowhere://bucket"):
        with pytest.raises(CheckpointError, match="cannot be copied"):
            checkpoint_copies.private(str(location), str(tmp_path / "harness" / "1"))
