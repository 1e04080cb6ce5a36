import pytest
from wordstats.counting import count_all

import ftray


@pytest.fixture(scope="session", autouse=True)
def session():
    # "local" keeps the tests off the cluster that FTRAY_ADDRESS may name.
    with ftray.init(address="local", num_cpus=2):
        yield


def test_counts_are_added_over_all_texts():
    assert count_all(["To be", "or not to be"]) == {"to": 2, "be": 2, "or": 1, "not": 1}
