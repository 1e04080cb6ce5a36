"""The smaller parts of Ray Core's API: ids, node addresses, the key-value store, locations, options of `init`."""

from __future__ import annotations

import asyncio
import io
import json
import os
import pickle
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from support.processes import run_driver, wait_for_file

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import ActorDiedError, ForeignRefError, KeyValueStoreFullError
from ftray.experimental import get_local_object_locations, get_object_locations
from ftray.experimental import internal_kv as kv
from ftray.gcs.state import user_keys
from ftray.job_config import JobConfig
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.heavy


class Machines(Cluster):
    def host_of(self, name: str) -> str:
        return "127.0.0.2" if name == "node 0" else "127.0.0.1"


@pytest.fixture(scope="module", params=["cluster", "local mode"])
def local(request: pytest.FixtureRequest) -> Iterator[bool]:
    config = JobConfig(ray_namespace="mine", runtime_env={"env_vars": {"COLOUR": "red"}})
    if request.param == "local mode":
        with ftray.init(local_mode=True, num_cpus=2, job_config=config, _memory=1 << 30, _redis_password="x"):
            yield True
        return
    with Machines(initialize_head=True, head_node_args={"num_cpus": 2}) as cluster:
        cluster.add_node(num_cpus=1, _memory=1 << 29, _redis_password="x", resources={"TPU": 4})
        cluster.connect(job_config=config)
        yield False


@ftray.remote(num_cpus=0)
def address(*_: Any) -> str:
    return ftray.util.get_node_ip_address()


def test_work_can_name_a_node_by_its_address(local: bool) -> None:
    @ftray.remote
    class Resident:
        def address(self) -> str:
            return ftray.util.get_node_ip_address()

    listed = [node["NodeManagerAddress"] for node in ftray.nodes()]
    assert sorted(listed) == (["127.0.0.1"] if local else ["127.0.0.1", "127.0.0.2"])
    for ip in listed:
        asked = {f"node:{ip}": 0.01}
        assert ftray.get(address.options(resources=asked).remote()) == ip
        assert ftray.get(Resident.options(resources=asked).remote().address.remote()) == ip
        group = ftray.util.placement_group([asked])
        assert ftray.get(address.options(placement_group=group).remote()) == ip
        ftray.util.remove_placement_group(group)
    assert ftray.get(address.options(resources={"node:__internal_head__": 1}).remote()) == "127.0.0.1"
    assert (
        set(ftray.cluster_resources())
        == set(ftray.available_resources())
        == {"CPU", "memory"} | (set() if local else {"TPU"})
    )
    assert ftray.get(address.options(scheduling_strategy=PlacementGroupSchedulingStrategy("default")).remote())


def test_ids_have_rays_methods(local: bool) -> None:
    context = ftray.get_runtime_context()
    assert isinstance(context.node_id, ftray.NodeID)
    assert ftray.NodeID.from_hex(context.get_node_id()) == ftray.NodeID(context.node_id.binary()) == context.node_id
    assert ftray.JobID.from_int(context.job_id.int()) == context.job_id
    assert context.current_placement_group_id == ftray.PlacementGroupID.nil()
    assert not ftray.ActorID.from_random().is_nil()
    ref = ftray.put("value")
    again = ftray.ObjectID.from_hex(ref.hex())
    del ref
    assert ftray.get(again) == "value"
    nil = ftray.get(ftray.put([ftray.ObjectRef.nil()]))[0]
    assert nil.is_nil()
    assert not again.is_nil()
    for call in (ftray.get, address.remote, lambda each: ftray.wait([each])):
        with pytest.raises(ForeignRefError):
            call(nil)
    with pytest.raises(ValueError, match="not an id in hexadecimal"):
        ftray.NodeID.from_hex("node")


def test_a_reference_becomes_an_asyncio_future(local: bool) -> None:
    async def main() -> Any:
        done, _ = await asyncio.wait([address.remote().as_future()])
        return done.pop().result()

    assert asyncio.run(main()).startswith("127.")


@pytest.mark.parametrize("options", [{}, {"event_loop": "trio"}, {"durable": True, "max_concurrency": 1}])
def test_constructors_and_single_returns_may_be_async(local: bool, options: dict[str, Any]) -> None:
    sleep = trio.sleep if options.get("event_loop") else asyncio.sleep

    @ftray.remote(**options)
    class Late:
        async def __init__(self, name: str) -> None:  # type: ignore[misc]
            await sleep(0.001)
            self.name = name.upper()

        @ftray.method(num_returns=1)
        async def names(self, count: int) -> AsyncIterator[str]:
            for _ in range(count):
                yield self.name

        @ftray.method(num_returns=1)
        def plain(self) -> Iterator[str]:
            yield self.name

    late = Late.remote("a")
    assert ftray.get([late.names.remote(1), late.plain.remote()]) == ["A"] * 2
    for count in (0, 2):
        with pytest.raises(ValueError, match="num_returns is 1"):
            ftray.get(late.names.remote(count))
    with pytest.raises(ActorDiedError, match="upper"):
        ftray.get(Late.remote(7).plain.remote())


def test_the_key_value_store_keeps_namespaces_apart(local: bool) -> None:
    assert not kv._internal_kv_put("ab", "1")
    assert kv._internal_kv_put("ab", "2", overwrite=False)
    assert kv._internal_kv_put("ab", "1")
    for namespace, key in (("a", "b"), ("cluster", "id"), (b"\xff\0", b"")):
        assert not kv._internal_kv_exists(key, namespace=namespace)
        assert not kv._internal_kv_put(key, b"", namespace=namespace)
        assert kv._internal_kv_exists(key, namespace=namespace)
    assert ftray.get(ftray.remote(lambda: kv._internal_kv_get(b"ab")).remote()) == b"1"
    assert kv._internal_kv_list("") == [b"ab"]
    assert kv._internal_kv_del("", del_by_prefix=True) == 1
    assert kv._internal_kv_list("", namespace="a") == [b"b"]
    with pytest.raises(ValueError, match="may have at most 16,384 bytes"):
        kv._internal_kv_put("k" * 20_000, "")
    with pytest.raises(TypeError, match="string or bytes"):
        kv._internal_kv_put("k", 1)  # type: ignore[arg-type]


def test_the_key_value_store_is_bounded(local: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not local:
        pytest.skip("the limit can be lowered only in this process")
    monkeypatch.setattr(user_keys, "TOTAL_BYTES_MAX", 100_000)
    kv._internal_kv_put("first", bytes(60_000))
    kv._internal_kv_put("first", bytes(70_000))
    with pytest.raises(KeyValueStoreFullError, match="Delete keys"):
        kv._internal_kv_put("second", bytes(60_000))
    kv._internal_kv_del("first")
    assert not kv._internal_kv_put("second", bytes(60_000))


def test_locations_name_the_nodes_with_a_copy(local: bool) -> None:
    small = ftray.put(1)
    large = ftray.put(bytes(1 << 20))
    found = get_object_locations([small, large])
    assert found[small]["node_ids"] == []
    assert 0 < (found[small]["object_size"] or 0) < 100
    assert 1 << 20 < (found[large]["object_size"] or 0) < (1 << 20) + 1000
    if local:
        return
    ids = {node["NodeManagerAddress"]: node["NodeID"] for node in ftray.nodes()}
    assert found[large]["node_ids"] == get_local_object_locations([large])[large]["node_ids"] == [ids["127.0.0.1"]]
    assert found[large]["did_spill"] is False
    far = {"node:127.0.0.2": 0.01}
    ftray.get(address.options(resources=far).remote(large))
    assert get_object_locations([large])[large]["node_ids"] == [ids["127.0.0.1"], ids["127.0.0.2"]]
    pending = ftray.util.placement_group([{"CPU": 99}]).ready()
    seen = ftray.get(ftray.remote(resources=far)(lambda refs: get_object_locations(refs)).remote([large, pending]))
    assert seen == {**get_object_locations([large]), pending: {"node_ids": [], "object_size": None, "did_spill": False}}


def test_a_job_config_applies_to_the_job(local: bool) -> None:
    assert ftray.get_runtime_context().namespace == "mine"
    assert ftray.get(ftray.remote(lambda: os.environ["COLOUR"]).remote()) == "red"


def test_accelerators_are_named_in_their_variables(local: bool) -> None:
    if local:
        pytest.skip("local mode assigns no devices")
    task = ftray.remote(lambda: [os.environ.get(name) for name in ("TPU_VISIBLE_CHIPS", "TPU_CHIPS_PER_HOST_BOUNDS")])
    assert ftray.get(task.options(resources={"TPU": 2}).remote()) == ["0,1", "1,2,1"]


def test_an_actor_that_ends_gracefully_shuts_down(local: bool, tmp_path: Path) -> None:
    @ftray.remote
    class Tidy:
        def __init__(self, path: Path) -> None:
            self.path = path

        def __ray_shutdown__(self) -> None:
            self.path.touch()

    killed = Tidy.remote(tmp_path / "killed")
    ended = Tidy.remote(tmp_path / "ended")
    ftray.get(killed.__ray_ready__.remote())
    ftray.kill(killed)
    ended.__ray_terminate__.remote()
    wait_for_file(tmp_path / "ended")
    assert not (tmp_path / "killed").exists()


@pytest.mark.slow
def test_logging_and_folders_are_configured_by_init(tmp_path: Path) -> None:
    done = run_driver(
        f"""
        import logging, os, tempfile, ftray
        root = tempfile.TemporaryDirectory(dir="/tmp")
        config = ftray.LoggingConfig(encoding="JSON", additional_log_standard_attrs=["name"])
        session = ftray.init(
            num_cpus=1, logging_config=config, _temp_dir=root.name, object_spilling_directory={str(tmp_path)!r},
            _plasma_directory="/x", _system_config={{"max_io_workers": 4}},
        )
        assert ftray.get_runtime_context().get_temp_dir() == root.name and os.listdir({str(tmp_path)!r})
        ftray.get(ftray.remote(lambda: logging.getLogger("mine").info("hello", extra={{"step": 1}})).remote())
        ftray.shutdown()
        """
    )
    with done:
        errors = done.err
    assert "_plasma_directory=...) has no effect" in errors
    assert "'max_io_workers'] has no effect" in errors
    (line,) = (line for line in errors.splitlines() if '"hello"' in line)
    record = json.loads(line[line.index("{") :])
    assert (record["name"], record["step"], len(record["task_id"])) == ("mine", 1, 32)


def test_the_pickler_takes_a_protocol() -> None:
    file = io.BytesIO()
    ftray.cloudpickle.CloudPickler(file, protocol=4).dump(lambda: 7)
    assert pickle.loads(file.getvalue())() == 7
