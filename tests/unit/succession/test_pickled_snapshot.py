"""An exiting driver and its successor may be of different releases."""

from __future__ import annotations

import pickle
import pickletools

from ftray.succession.logic.snapshot import EntrySnapshot, TableSnapshot
from ftray.succession.worker.ownership_transfer import OwnerSnapshot


def test_the_transferred_state_is_pickled_under_the_names_of_earlier_releases() -> None:
    state = OwnerSnapshot(TableSnapshot((EntrySnapshot(b"x", None, "", 0, 0, (b"w",)),), ()), {}, {}, {}, {})
    data = pickle.dumps(state, 5)
    names = {argument for _, argument, _ in pickletools.genops(data) if isinstance(argument, str) and argument}
    assert names == {"ftray.worker.succession", "Will", "ftray.ownership.succession", "Estate", "Left"}
    assert pickle.loads(data) == state
