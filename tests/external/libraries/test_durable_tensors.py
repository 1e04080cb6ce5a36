"""Tensors in a durable actor's state share their memory again after a restart, and keep their gradients."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from ftray.exceptions import SerializationError
from ftray.features.durable.pickling.actor_state import StateCodec


class State:
    def __init__(self, **attributes):
        vars(self).update(attributes)


def restarted(bytes_max=1 << 22, **attributes):
    state = State(**attributes)
    for _ in range(2):
        state = StateCodec(State, bytes_max).load(StateCodec(State, bytes_max).dump(state)[0])
    return state


@pytest.mark.parametrize("size", [12, 120_000])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint16])
def test_views_of_a_tensor_stay_views(size, dtype):
    flat = torch.zeros(size, dtype=dtype)
    tagged = flat[2:4]
    tagged.unit = "m"
    loaded = restarted(matrix=flat[:6].view(2, 3).T, bytes=flat.view(torch.uint8)[1:], tagged=tagged, flat=flat)
    loaded.flat[3] = 1
    assert (loaded.matrix[0, 1].item(), loaded.tagged[1].item(), loaded.tagged.unit) == (1, 1, "m")
    assert loaded.bytes.any()
    loaded.flat.resize_(2 * size)


def test_parameters_over_one_buffer_and_their_gradients_are_kept():
    model = torch.nn.Linear(2, 1)
    flat = torch.ones(3)
    torch.nn.utils.vector_to_parameters(flat, model.parameters())
    model(torch.ones(2)).backward()
    loaded = restarted(model=model, flat=flat, optimizer=torch.optim.SGD(model.parameters(), lr=1))
    loaded.model(torch.ones(2)).backward()
    loaded.optimizer.step()
    assert loaded.flat.tolist() == [-1, -1, -1]


def test_gradients_that_do_not_fit_are_not_left_out():
    weights = torch.nn.Parameter(torch.ones(10_000))
    weights.sum().backward()
    with pytest.raises(SerializationError, match="over the limit"):
        restarted(60_000, weights=weights)


def test_tensors_and_arrays_share_memory():
    array = np.zeros(4)
    tensor = torch.zeros(4)
    loaded = restarted(over=torch.from_numpy(array)[1:], array=array, tensor=tensor, view=tensor.numpy()[::-1])
    loaded.array[1] = loaded.tensor[3] = 5
    assert (loaded.over[0].item(), loaded.view[0]) == (5, 5)


def test_a_storage_that_is_not_in_the_state_is_not_saved():
    huge = torch.zeros(1_000, 1_000)
    loaded = restarted(20_000, row=huge[3], column=huge[:, 5])
    loaded.row[5] = 7
    assert loaded.column[3] == 7


def test_other_kinds_of_tensors_load_as_before():
    tensors = [torch.eye(2).to_sparse(), torch.ones(0, 2), torch.ones(()), torch.tensor([1j]).conj()]
    tensors.append(torch.ones(1).expand(3))
    loaded = restarted(tensors=tensors, meta=torch.ones(2, device="meta"))
    assert all(torch.equal(a.to_dense(), b.to_dense()) for a, b in zip(tensors, loaded.tensors, strict=True))


def test_a_tensor_over_a_mapped_file_gets_a_warning(tmp_path, caplog):
    mapped = np.memmap(tmp_path / "data", "f4", "w+", shape=(4,))
    restarted(mapped=mapped, tensor=torch.from_numpy(mapped))
    assert any("self.mapped shares memory with self.tensor" in message for message in caplog.messages)
