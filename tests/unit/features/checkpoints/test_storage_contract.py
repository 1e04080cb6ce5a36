"""The back ends that need no server. `tests/external` has the object stores."""

from __future__ import annotations

import uuid

import pytest
from fsspec.implementations.local import LocalFileSystem
from support.storage_contract import PROGRESS, VALUE, StorageContract

from ftray.features.checkpoints.locations import open_storage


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


@pytest.mark.parametrize("refusal", [FileExistsError, None], ids=["refused", "ignored"])
class TestRenameThatCannotReplace:
    @pytest.fixture
    def faults(self):
        """For each coming rename to a free name: whether it fails."""
        return []

    @pytest.fixture
    def storage(self, tmp_path, monkeypatch, refusal, faults):
        rename = LocalFileSystem.mv

        def limited_rename(fs, source, target):
            if not fs.exists(target):
                if not (faults and faults.pop(0)):
                    rename(fs, source, target)
                elif refusal:
                    raise ConnectionResetError
            elif refusal:
                raise refusal(target)

        monkeypatch.setattr(LocalFileSystem, "mv", limited_rename)
        return open_storage(f"local://{tmp_path}")

    @pytest.mark.parametrize("failures", [[True], [False, True]], ids=["first", "second"])
    def test_a_failed_rename_leaves_the_earlier_file(self, storage, faults, failures):
        storage.write(PROGRESS, (b"earlier",))
        faults += failures
        with pytest.raises(OSError):
            storage.write(PROGRESS, (b"later",))
        assert (storage.read(PROGRESS, 0, 100), list(storage.listing())) == (b"earlier", [PROGRESS])

    def test_an_intact_value_stays_in_place(self, storage, faults):
        storage.write(VALUE, (b"value",))
        faults += [True, True]
        storage.write(VALUE, (b"va", memoryview(b"lue")))
        assert (storage.read(VALUE, 0, 100), list(storage.listing())) == (b"value", [VALUE])

    @pytest.mark.parametrize("damaged", [b"valu!", b"val", b"value!"])
    def test_a_damaged_value_is_replaced(self, storage, damaged):
        storage.write(VALUE, (damaged,))
        storage.write(VALUE, (b"va", b"lue"))
        assert (storage.read(VALUE, 0, 100), list(storage.listing())) == (b"value", [VALUE])


class TestMemory(StorageContract):
    @pytest.fixture
    def location(self):
        return f"memory://{uuid.uuid4().hex}/job"
