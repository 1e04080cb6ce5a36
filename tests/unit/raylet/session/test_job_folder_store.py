"""Jobs' folders on a machine's disk: what stays after a job and after its node, and for how long."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ftray.raylet.session import dir_lock, folders, job_copies, scratch
from ftray.raylet.session.job_folder_store import LABEL, JobFolderStore, Label, kept_folders

DAY_S = 86_400
COPY = "c0"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "package" / "data").mkdir(parents=True)
    for name in ("main.py", "data/input", "data/log"):
        (tmp_path / "package" / name).write_text("uploaded")
    return tmp_path / "job-files"


def work_in(store: JobFolderStore, label: Label) -> Path:
    path = store.working_path("a")
    store.open(path, label)
    job_copies.make_copy(str(Path(store.root).with_name("package")), os.path.join(path, COPY))
    return Path(path, COPY)


def new_label() -> Label:
    return Label("0a0b0c0d", "01", "ours", DAY_S * 1000)


def kill(root: Path, node_id: str) -> None:
    dir_lock.release(str(root / f"node_{node_id}"))
    (root / f"node_{node_id}" / dir_lock.HOLDER).unlink()


def texts(root: Path) -> dict[str, str]:
    copy = root / "job_0a0b0c0d_01" / COPY
    return {str(each.relative_to(copy)): each.read_text() for each in copy.rglob("*") if each.is_file()}


def test_a_folder_that_is_used_again_is_as_the_job_left_it(root: Path) -> None:
    store = JobFolderStore(str(root), "01")
    label = new_label()
    copy = work_in(store, label)
    (copy / "data/log").write_text("changed")
    (copy / "data/input").unlink()
    (copy / "model").write_text("new")
    store.put_away(str(copy.parent), label)
    assert store.reduce(store.kept_path(label))
    assert texts(root) == {"data/log": "changed", "model": "new"}
    work_in(store, label)
    assert texts(root) == {"data/log": "changed", "model": "new", "main.py": "uploaded"}
    assert sorted(path for _, path, _ in job_copies.written_files(str(copy.parent))) == ["data/log", "model"]
    store.close(0)


@pytest.mark.parametrize("is_killed", [False, True])
def test_files_stay_for_their_time_after_their_node_and_no_longer(root: Path, is_killed: bool) -> None:
    store = JobFolderStore(str(root), "01")
    (work_in(store, new_label()) / "model").write_text("new")
    stranger = JobFolderStore(str(root), "02")
    assert stranger.sweep("ours", 9 * DAY_S) == [] and "main.py" in texts(root)
    if is_killed:
        kill(root, "01")
    else:
        store.close(10 * DAY_S)
    for now_s in (10 * DAY_S, 11 * DAY_S - 1):
        assert stranger.sweep("theirs", now_s) == [] and texts(root) == {"model": "new"}
    assert [label.origin for _, label in stranger.sweep("ours", 20 * DAY_S)] == ["01"]
    stranger.sweep("theirs", 11 * DAY_S)
    assert os.listdir(root) == []


@pytest.mark.parametrize("is_killed", [False, True])
def test_nothing_stays_of_a_job_that_wrote_nothing(root: Path, is_killed: bool) -> None:
    store = JobFolderStore(str(root), "01")
    work_in(store, new_label())
    if is_killed:
        kill(root, "01")
        JobFolderStore(str(root), "02").sweep("theirs", 0)
    else:
        store.close(0)
    assert os.listdir(root) == []


def test_a_file_with_its_former_size_and_times_counts_as_written(root: Path) -> None:
    store = JobFolderStore(str(root), "01")
    copy = work_in(store, new_label())
    for name in ("main.py", "data/log"):
        before = (copy / name).stat()
        (copy / name).write_text("replaced")
        os.utime(copy / name, ns=(before.st_atime_ns, before.st_mtime_ns))
    store.close(0)
    assert texts(root) == {"main.py": "replaced", "data/log": "replaced"}


def test_a_node_that_stops_reduces_a_folder_that_it_has_just_put_away(root: Path) -> None:
    store = JobFolderStore(str(root), "01")
    label = new_label()
    copy = work_in(store, label)
    (copy / "model").write_text("new")
    store.put_away(str(copy.parent), label)
    store.close(0)
    assert texts(root) == {"model": "new"}


def test_a_folder_with_a_damaged_label_is_kept(root: Path) -> None:
    copy = work_in(JobFolderStore(str(root), "01"), new_label())
    (copy / "model").write_text("new")
    (copy.parent / LABEL).write_bytes(b"")
    kill(root, "01")
    JobFolderStore(str(root), "02").sweep("ours", 0)
    ((path, label),) = kept_folders(str(root))
    assert Path(path, COPY, "model").exists() and label.expires_s == DAY_S and len(os.listdir(root)) == 1


def test_the_default_root_is_not_emptied_by_a_reboot(tmp_path: Path) -> None:
    assert scratch.job_files_root(str(tmp_path)) == str(tmp_path / "job-files")
    if os.access("/var/tmp", os.W_OK):
        assert scratch.job_files_root(folders.default_root()) == f"/var/tmp/ftray-{os.getuid()}/job-files"


def test_the_time_counts_from_the_job_s_end() -> None:
    label = new_label()
    assert not label.is_expired(True, 0) and not label.is_expired(False, 3 * DAY_S)
    assert not label.is_expired(True, 4 * DAY_S) and not label.is_expired(True, 5 * DAY_S - 1)
    assert label.is_expired(True, 5 * DAY_S)


@pytest.mark.parametrize("piece", [(COPY, "../outside", 0, b"x"), (COPY, "gap", 5, b"x")])
def test_a_bad_piece_ends_its_transfer(root: Path, piece: tuple[str, str, int, bytes]) -> None:
    store = JobFolderStore(str(root), "01")
    store.begin_receiving("aa", 1)
    with pytest.raises(ValueError, match=r"not a path inside|is missing"):
        store.receive("aa", [piece])
    with pytest.raises(FileNotFoundError):
        store.finish_receiving("aa", new_label())
    store.close(0)
    assert os.listdir(root) == []
