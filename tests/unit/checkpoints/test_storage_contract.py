"""The back ends that need no server. `tests/external` has the object stores."""

from __future__ import annotations

import uuid

import pytest
from fsspec.implementations.local import LocalFileSystem
from support.storage_contract import StorageContract


class TestFolder(StorageContract):
    @pytest.fixture
    def location(self, tmp_path):
        return f"{tmp_path}/team/job"


class TestLocalUrl(StorageContract):
    @pytest.fixture(params=["replaces", "refuses", "ignores", "is missing"], ids="rename {}".format)
    def location(self, request, tmp_path, monkeypatch):
        """Stands for the file systems that are no object stores, whose renames treat an existing target differently."""
        rename = LocalFileSystem.mv

        def limited_rename(fs, source, target):
            if request.param == "is missing":
                raise NotImplementedError
            if request.param == "replaces" or not fs.exists(target):
                rename(fs, source, target)
            elif request.param == "refuses":
                raise FileExistsError(target)

        monkeypatch.setattr(LocalFileSystem, "mv", limited_rename)
        return f"local://{tmp_path}/team/job"


class TestMemory(StorageContract):
    @pytest.fixture
    def location(self):
        return f"memory://{uuid.uuid4().hex}/job"
