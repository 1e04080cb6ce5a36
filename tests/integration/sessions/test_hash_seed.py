"""All workers hash strings alike, whatever their nodes were started with."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import RuntimeEnvSetupError
from ftray.runtime_env import RuntimeEnv

pytestmark = pytest.mark.cold_starts


def hash_under(seed):
    command = [sys.executable, "-S", "-c", "print(hash('key'))"]
    return int(subprocess.check_output(command, env={**os.environ, "PYTHONHASHSEED": seed}))


def hash_in_task(**options):
    return ftray.get(ftray.remote(lambda: hash("key")).options(**options).remote())


def seeded(seed):
    return {"env_vars": {"PYTHONHASHSEED": seed}}


@pytest.mark.parametrize("of_head", ["", pytest.param("7", marks=pytest.mark.slow)])
def test_all_nodes_take_the_seed_of_the_head(monkeypatch, of_head):
    monkeypatch.setenv("PYTHONHASHSEED", of_head)
    with Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "resources": {"head": 1}}) as cluster:
        monkeypatch.delenv("PYTHONHASHSEED")
        cluster.add_node(num_cpus=1, resources={"unset": 1})
        monkeypatch.setenv("PYTHONHASHSEED", "8")
        cluster.add_node(num_cpus=1, resources={"other": 1})
        cluster.connect()
        hashes = {hash_in_task(resources={node: 1}) for node in ("head", "unset", "other")}
    assert hashes == {hash_under(of_head or "0")}


@pytest.mark.slow
def test_the_seed_can_be_left_random():
    with ftray.init(num_cpus=1, _system_config={"hash_seed": -1}):
        assert hash_in_task() != hash_under("0")


@pytest.mark.slow
def test_runtime_environments_set_the_seed():
    @ftray.remote
    class Hasher:
        def hash(self):
            return hash("key")

    with ftray.init(num_cpus=1, runtime_env=seeded("1")):
        assert hash_in_task() == hash_under("1")
        assert hash_in_task(runtime_env=seeded("0")) == hash_under("0")
        assert hash_in_task(runtime_env={**seeded("2"), "preload": ["numpy"]}) == hash_under("2")
        assert ftray.get(Hasher.options(runtime_env=seeded("3")).remote().hash.remote()) == hash_under("3")
        with pytest.raises(RuntimeEnvSetupError, match="PYTHONHASHSEED must be a whole number"):
            hash_in_task(runtime_env=seeded("${PATH}"))


@pytest.mark.slow
def test_checkpoints_of_hashes_are_used_only_under_their_seed(monkeypatch, tmp_path):
    def run(seed):
        monkeypatch.setenv("PYTHONHASHSEED", seed)
        with ftray.init(num_cpus=1, checkpoint_dir=str(tmp_path)):
            return ftray.get(ftray.remote(checkpoint=True)(lambda: (hash("key"), os.urandom(8))).remote())

    assert run("") == run("")
    assert run("5")[0] == hash_under("5")


@pytest.mark.parametrize("value", ["-1", "4294967296", "1.5", "1_0", "Random", "5 ", "\N{SUPERSCRIPT TWO}"])
def test_a_seed_that_python_would_refuse_is_refused(value):
    with pytest.raises(ValueError, match="PYTHONHASHSEED must be a whole number"):
        RuntimeEnv(**seeded(value))
