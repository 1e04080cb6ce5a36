"""The tests of the API pass through a client too, except those in `support.clients.ONLY_FOR_DRIVERS`."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.clients import VARIABLE
from support.processes import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.cold_starts]

QUICK = ("tasks/test_tasks", "util/test_util_actor_pool")
OTHERS = (
    "actors/test_actor_classes", "actors/test_actor_lifecycle", "actors/test_actors", "actors/test_cancel_calls",
    "actors/test_failed_actor_creation", "compat/test_ray_idioms", "durable/test_durable_actors",
    "environments/test_environments", "objects/test_awaiting", "objects/test_futures", "objects/test_objects",
    "objects/test_refcount", "tasks/test_arguments", "tasks/test_bad_input", "tasks/test_cancel", "tasks/test_context",
    "tasks/test_errors", "tasks/test_first_errors", "tasks/test_fixed_returns", "tasks/test_generators",
    "util/test_dask", "util/test_executor", "util/test_joblib", "util/test_util_completion", "util/test_util_pool",
    "util/test_util_queue", "actors/test_actor_features", "tasks/test_changed_globals", "tasks/test_directories",
)  # fmt: skip


def check_through_a_client(*modules: str) -> None:
    paths = [f"tests/integration/{module}.py" for module in modules]
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not slow and not long", "-p", "no:cacheprovider", *paths]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | {VARIABLE: "1"}
    done = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]


def test_tasks_and_actors() -> None:
    check_through_a_client(*QUICK)


@pytest.mark.long
@pytest.mark.parametrize("module", OTHERS)
def test_the_rest(module: str) -> None:
    check_through_a_client(module)
