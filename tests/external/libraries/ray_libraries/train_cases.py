"""Ray Train: TorchTrainer with gloo on two nodes."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

import pytest
import ray
import ray.train.torch
import torch
from cases import WAIT_S, crash_once, is_first, main, request_fault
from ray import train
from ray.train.torch import TorchTrainer

EPOCHS = 6
NOTICE_S = 15


def fit_line(config):
    """Learns y = 3x. Each worker sees other values of x."""
    context = train.get_context()
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    first = 0
    if (checkpoint := train.get_checkpoint()) is not None:
        with checkpoint.as_directory() as folder:
            weights, last = torch.load(Path(folder, "state.pt"))
        model.load_state_dict(weights)
        first = last + 1
    parallel = train.torch.prepare_model(model)
    optimizer = torch.optim.SGD(parallel.parameters(), lr=0.1)
    x = torch.tensor([[1.0 + context.get_world_rank()]])
    nodes = [None] * context.get_world_size()
    torch.distributed.all_gather_object(nodes, ray.get_runtime_context().get_node_id())
    for epoch in range(first, EPOCHS):
        if epoch == 3 and context.get_world_rank() == 1:
            config["fault"]()
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(parallel(x), 3 * x).backward()
        optimizer.step()
        metrics = {"epoch": epoch, "first": first, "weight": model.weight.item(), "nodes": len(set(nodes))}
        with tempfile.TemporaryDirectory() as folder:
            torch.save((model.state_dict(), epoch), Path(folder, "state.pt"))
            train.report(metrics, train.Checkpoint.from_directory(folder) if context.get_world_rank() == 0 else None)


def trainer_of(loop, folder, config=None, failures=0, **options):
    return TorchTrainer(
        loop,
        train_loop_config=config,
        scaling_config=train.ScalingConfig(num_workers=2, placement_strategy="STRICT_SPREAD"),
        run_config=train.RunConfig(
            name="run",
            storage_path=str(folder),
            failure_config=train.FailureConfig(max_failures=failures),
            checkpoint_config=train.CheckpointConfig(num_to_keep=2),
        ),
        **options,
    )


def check_fit(folder, fault, failures):
    """Returns the epoch at which the last attempt began."""
    result = trainer_of(fit_line, folder, {"fault": fault}, failures).fit()
    # The mean of both workers' gradients halves the error in each epoch.
    assert abs(result.metrics["weight"] - 3 * (1 - 0.5**EPOCHS)) < 1e-4, result.metrics
    assert (result.metrics["epoch"], result.metrics["nodes"]) == (EPOCHS - 1, 2)
    with result.checkpoint.as_directory() as stored:
        assert torch.load(Path(stored, "state.pt"))[1] == EPOCHS - 1
    assert len(result.best_checkpoints) == 2
    return result.metrics["first"]


def case_torch(nodes, folder):
    assert check_fit(folder, lambda: None, 0) == 0


def case_killed_worker(nodes, folder):
    assert 0 < check_fit(folder, lambda: crash_once(folder / "fault"), 2) <= 3


def case_killed_node(nodes, folder):
    with nodes.on_request(folder / "fault"):
        assert 0 < check_fit(folder, lambda: request_fault(folder / "fault"), 2) <= 3


def case_killed_node_with_notice(nodes, folder):
    """The workers learn of the drain and its deadline, and the retry is not counted as a failure."""
    if not hasattr(train, "get_preemption_info"):
        return  # Train reacts to a notice from Ray 2.58 on.

    def loop():
        if train.get_checkpoint() is not None:
            return
        is_first(folder / "fault")
        while (notice := train.get_preemption_info()) is None:
            time.sleep(0.1)
        with tempfile.TemporaryDirectory() as saved:
            train.report({"left_s": notice.deadline_ms / 1000 - time.time()}, train.Checkpoint.from_directory(saved))
        time.sleep(WAIT_S)

    with nodes.on_request(folder / "fault", notice_s=NOTICE_S):
        assert 0 < trainer_of(loop, folder).fit().metrics["left_s"] < NOTICE_S


def case_dataset_shard(nodes, folder):
    def count():
        for _ in range(2):
            batches = train.get_dataset_shard("train").iter_torch_batches(batch_size=50)
            values = torch.cat([batch["id"] for batch in batches])
            total = values.sum()
            torch.distributed.all_reduce(total)
            assert (len(values), int(total)) == (500, 999_000)
        (folder / f"counted{train.get_context().get_world_rank()}").touch()

    data = ray.data.range(1000, override_num_blocks=4).map_batches(lambda batch: {"id": batch["id"] * 2})
    trainer_of(count, folder, datasets={"train": data}).fit()
    assert len(list(folder.glob("counted*"))) == 2


def case_error(nodes, folder):
    def fail():
        raise ValueError("the loss is not a number")

    with pytest.raises(train.TrainingFailedError, match="the loss is not a number"):
        trainer_of(fail, folder).fit()


if __name__ == "__main__":
    main(globals())
