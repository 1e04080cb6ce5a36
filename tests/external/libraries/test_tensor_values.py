"""Torch tensors as values: they arrive as plain pickle would bring them, alone, writable and independent."""

from __future__ import annotations

import copyreg
import gc
import os
import pickle
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import ftray
from ftray import cloudpickle
from ftray.base.serialization import pickler
from ftray.base.serialization.codec import deserialize, serialize
from ftray.cluster_utils import Cluster
from ftray.features.checkpoints.fingerprint import Fingerprinter
from ftray.features.durable.pickling.actor_state import StateCodec
from ftray.features.durable.value_digests import digest_of
from ftray.store import private_maps
from ftray.store.arena import Arena

LARGE = 1 << 18
"""This many elements of any dtype are mapped."""
DTYPES = sorted(
    {kind for kind in vars(torch).values() if isinstance(kind, torch.dtype) and not str(kind).startswith("torch.q")},
    key=str,
)


def stored(value: Any) -> Callable[[], Any]:
    """Stores a value as `put` does, and returns its `get`."""
    packed = serialize(value)
    arena = Arena.create(packed.size + 192)
    packed.write_into(arena.write_view(192, packed.size))
    return lambda: deserialize(arena.read_view(192, packed.size, lambda: None))


def sent(value: Any) -> Any:
    return stored(value)()


@pytest.mark.filterwarnings("ignore:ComplexHalf", "ignore:BComplex32")
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("count", [6, 5_000, 2 * LARGE])
def test_each_dtype_arrives_bit_for_bit(dtype: torch.dtype, count: int) -> None:
    raw = torch.randint(2 if dtype is torch.bool else 256, (count, dtype.itemsize), dtype=torch.uint8)
    for rows in (slice(None), slice(1, None, 2)):
        got = sent(raw.view(dtype)[rows])
        assert got.dtype is dtype and torch.equal(got.view(torch.uint8), raw[rows])


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 30)), max_size=4), st.integers(0, 9))
def test_any_view_arrives_without_the_rest(dimensions: list[tuple[int, int]], offset: int) -> None:
    sizes = [size for size, _ in dimensions]
    strides = [stride for _, stride in dimensions]
    view = torch.arange(1_000).as_strided(sizes, strides, offset)
    got = sent(view)
    assert torch.equal(got, view) and got.untyped_storage().nbytes() <= 8 * view.numel()


def test_dense_layouts_keep_their_strides_and_are_not_copied() -> None:
    images = torch.rand(4, 3, 50, 50)
    for view in (
        images[1:],
        images.permute(3, 1, 0, 2),
        images.to(memory_format=torch.channels_last),
        images[0].expand(9, 3, 50, 50),
    ):
        got = sent(view)
        packed = serialize(view)
        assert got.stride() == view.stride() and torch.equal(got, view)
        view.zero_() if view.stride(0) else images.zero_()
        assert not any(packed.buffers[0])
        images.uniform_()
    assert images.untyped_storage().resizable()


class Tagged(torch.Tensor):
    tag: str


class Named(torch.Tensor):
    def __reduce_ex__(self, protocol: Any) -> Any:
        return str, ("by its own rule",)


@pytest.mark.parametrize("count", [3, LARGE])
def test_flags_classes_and_attributes_stay(count: int) -> None:
    complex_ = torch.randn(count, dtype=torch.cfloat)
    leaf = torch.rand(count, requires_grad=True)
    tagged = torch.rand(count).as_subclass(Tagged)
    noted = torch.rand(count)
    parameter = torch.nn.Parameter(torch.rand(count), requires_grad=False)
    tagged.tag = noted.tag = parameter.tag = "mine"
    for value in (
        complex_.conj(),
        complex_.conj().imag,
        complex_.conj()[::2],
        leaf,
        leaf * 2,
        tagged,
        noted,
        parameter,
    ):
        got = sent(value)
        plain = pickle.loads(pickle.dumps(value))
        assert type(got) is type(value) and torch.equal(got, value) and vars(got) == vars(value)
        for name in ("requires_grad", "is_leaf", "grad"):
            assert getattr(got, name) == getattr(plain, name)
        assert (got.is_conj(), got.is_neg()) == (value.is_conj(), value.is_neg())
    assert sent(noted.as_subclass(Named)) == "by its own rule"


def test_other_layouts_and_devices_are_left_to_torch() -> None:
    dense = torch.eye(600)
    with warnings.catch_warnings(action="ignore"):
        for sparse in (dense.to_sparse(), dense.to_sparse_csr()):
            got = sent(sparse)
            assert got.layout == sparse.layout and torch.equal(got.to_dense(), dense)
        assert torch.equal(sent(torch.quantize_per_tensor(dense, 0.5, 0, torch.qint8)).dequantize(), dense)
        assert torch.equal(sent(torch.nested.nested_tensor([dense[:2], dense])).unbind()[1], dense)
    assert sent(dense.to("meta")).is_meta
    assert isinstance(sent(torch.nn.LazyLinear(3)).weight, torch.nn.UninitializedParameter)
    with torch.device("meta"):
        assert torch.equal(sent(dense[:, ::2]), dense[:, ::2])


@pytest.mark.parametrize("count", [10, 5_000, LARGE])
def test_a_write_changes_only_that_tensor(count: int) -> None:
    whole = torch.zeros(count)
    get = stored({"whole": whole, "again": [whole], "view": whole[:]})
    first = get()
    second = get()
    first["whole"] += 1
    assert first["again"][0] is first["whole"]
    assert not first["view"].any() and not second["whole"].any() and not get()["whole"].any()


def test_two_loads_of_one_view_are_independent_and_a_tensor_pins_its_object() -> None:
    packed = serialize(torch.zeros(LARGE))
    arena = Arena.create(2 << 20)
    released = []
    packed.write_into(arena.write_view(0, packed.size))
    view = arena.read_view(0, packed.size, lambda: released.append(True))
    first = deserialize(view).add_(1)
    second = deserialize(view)[5:]
    assert first.all() and not second.any()
    del view, first
    assert not released
    del second
    assert released


def test_without_maps_a_tensor_is_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    packed = serialize(torch.ones(LARGE))
    arena = Arena.create(2 << 20)
    packed.write_into(arena.write_view(0, packed.size))
    monkeypatch.setattr(private_maps, "PRIVATE_MAPS_MAX", 0)
    got = deserialize(arena.read_view(0, packed.size, lambda: None))
    assert got.add_(1).eq(2).all() and got.untyped_storage().resizable()


def test_buffers_in_a_cycle_are_collected() -> None:
    """As in the traceback of a value that could not be pickled."""
    cycle: list[Any] = [serialize(torch.ones(LARGE))]
    cycle.append(cycle)
    del cycle
    gc.collect()


def test_a_small_tensor_can_grow() -> None:
    assert sent(torch.ones(5_000)).resize_(6_000)[:5_000].all()


def test_a_model_trains_on_with_its_optimizer() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(300, 300), torch.nn.BatchNorm1d(300), torch.nn.Linear(300, 300))
    model[2].weight = model[0].weight
    optimizer = torch.optim.Adam(model.parameters())
    batch = torch.rand(4, 300)

    def step(model: Any, optimizer: Any) -> None:
        optimizer.zero_grad()
        model(batch).square().sum().backward()
        optimizer.step()

    step(model, optimizer)
    twin, twin_optimizer, state = sent((model, optimizer, model.state_dict()))
    assert twin[2].weight is twin[0].weight and state._metadata == model.state_dict()._metadata
    step(model, optimizer)
    step(twin, twin_optimizer)
    torch.testing.assert_close(twin.state_dict(), model.state_dict())
    torch.testing.assert_close(sent(twin_optimizer.state_dict())["state"], optimizer.state_dict()["state"])


def test_registered_serializers_win(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(copyreg.dispatch_table, torch.Tensor, lambda tensor: (str, ("copyreg",)))
    assert sent(torch.ones(3)) == "copyreg"
    ftray.util.register_serializer(torch.Tensor, serializer=len, deserializer=str)
    try:
        assert sent([torch.ones(3)]) == ["3"]
    finally:
        ftray.util.deregister_serializer(torch.Tensor)


def test_a_release_without_the_loader_reads_tensors(monkeypatch: pytest.MonkeyPatch) -> None:
    get = stored([torch.ones(LARGE), torch.ones(2)])
    monkeypatch.delattr(pickler, "load_storage")
    assert all(tensor.add_(1).eq(2).all() for tensor in get())


def test_cloudpickle_writes_torchs_own_form() -> None:
    assert b"ftray" not in cloudpickle.dumps(torch.ones(LARGE))


class Learner:
    def __init__(self) -> None:
        self.weights = torch.ones(4 * LARGE)[:LARGE]


def test_the_state_of_a_durable_actor_holds_only_the_slice() -> None:
    codec = StateCodec(Learner, 5 * LARGE)
    assert codec.load(codec.dump(Learner())[0]).weights.add_(1).eq(2).all()


@pytest.mark.parametrize("digest", [lambda value: Fingerprinter().digest(value), digest_of])
def test_checkpoint_keys_and_replay_digests_follow_the_elements(digest: Callable[[Any], bytes]) -> None:
    ones = torch.ones(6)
    different = [ones, ones + 1, ones.int(), ones.view(torch.int32), ones.view(2, 3), torch.nn.Parameter(ones)]
    assert len({digest(each) for each in different}) == len(different)
    assert digest(ones) == digest(torch.ones(9)[3:])


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    made = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "object_store_memory": 16 << 20})
    try:
        made.add_node(num_cpus=1, object_store_memory=16 << 20)
        yield made
    finally:
        made.shutdown()


@pytest.fixture
def driver(cluster: Cluster) -> Iterator[None]:
    cluster.connect()
    yield
    ftray.shutdown()


def test_tensors_cross_nodes_and_spill(driver: None) -> None:
    increment = ftray.remote(lambda tensor: tensor.add_(1))
    tensor = torch.zeros(1 << 20)
    refs = []
    for _ in range(8):
        refs.append(increment.remote(tensor))
        tensor += 1
    again = [increment.remote(ref) for ref in refs]
    assert [each.unique().tolist() for each in ftray.get(again + refs)] == [[n] for n in (*range(2, 10), *range(1, 9))]


def overwrite_the_store() -> None:
    for _ in range(3):
        ftray.get([ftray.put(b"\xff" * (1 << 20)) for _ in range(14)])


def test_a_tensor_outlives_its_reference_and_its_session(cluster: Cluster, driver: None) -> None:
    tensor = ftray.get(ftray.put(torch.ones(1 << 20)))
    overwrite_the_store()
    assert tensor.eq(1).all()
    ftray.shutdown()
    cluster.connect()
    overwrite_the_store()
    assert tensor.add_(1).eq(2).all()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_keeps_a_tensor_that_its_parent_drops(driver: None) -> None:
    tensor = ftray.get(ftray.put(torch.ones(1 << 20)))
    wait, go = os.pipe()
    if not (child := os.fork()):
        os.close(go)
        os.read(wait, 1)
        os._exit(0 if (tensor.numpy() == 1).all() else 1)
    try:
        del tensor
        overwrite_the_store()
    finally:
        os.close(go)
        os.close(wait)
    assert os.waitpid(child, 0)[1] == 0
