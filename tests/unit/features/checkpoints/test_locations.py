"""Which checkpoint directories of a submitted job get a warning."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from ftray.features.checkpoints.locations import file_system_of, why_lost

MOUNTS = {"/": "ext4", "/shared": "nfs4", "/shared/scratch": "tmpfs"}


@pytest.mark.parametrize(
    ("location", "may_restart", "has_other_machines", "reason"),
    [
        ("memory://job", False, False, "memory"),
        ("/shared/session/job", False, False, "temporary"),
        ("local:///shared/session/job", False, False, "temporary"),
        ("job", True, False, "relative"),
        ("/shared-not/job", True, True, "(ext4)"),
        ("file:///shared/scratch/job", True, True, "(tmpfs)"),
        ("/shared/job", True, True, ""),
        ("s3://bucket/job", True, True, ""),
        ("/data/job", True, False, ""),
        ("job", False, True, ""),
    ],
)
def test_only_a_directory_that_ends_with_the_node_is_named(
    monkeypatch, location, may_restart, has_other_machines, reason
):
    mounts = [SimpleNamespace(mountpoint=path, fstype=kind) for path, kind in MOUNTS.items()]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    why = why_lost(location, ["/shared/session"], may_restart, has_other_machines)
    assert reason in why and bool(why) == bool(reason)


def test_the_type_of_a_file_system_comes_from_the_mount_table():
    assert file_system_of(Path("/proc/absent/file")) == "proc"
