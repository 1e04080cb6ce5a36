"""What single libraries need of the alias. tests/external/libraries runs the libraries themselves."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.heavy


def run(code: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "ftray.cli", "run", "-c", textwrap.dedent(code)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("module", ["ray.autoscaler.sdk", "ray.experimental"])
def test_a_submodule_can_be_the_first_import(module: str) -> None:
    run(f"import {module}")


def test_a_subclass_of_actor_pool_can_manage_calls_through_rays_fields() -> None:
    run("""
        import ray

        class Pool(ray.util.ActorPool):
            def submit(self, fn, value):
                if not self._idle_actors:
                    return self._pending_submits.append((fn, value))
                actor = self._idle_actors.pop()
                self._future_to_actor[fn(actor, value)] = actor
                self._next_task_index += 1

            def results(self):
                while self.has_next():
                    [ready], _ = ray.wait(list(self._future_to_actor))
                    self._return_actor(self._future_to_actor.pop(ready))
                    yield ray.get(ready)

        @ray.remote
        class Doubler:
            def double(self, x):
                return 2 * x

        pool = Pool([Doubler.remote()])
        for x in range(3):
            pool.submit(lambda actor, x: actor.double.remote(x), x)
        assert list(pool.results()) == [0, 2, 4] and pool._next_task_index == 3 and pool.has_free()
    """)


def test_a_progress_bar_in_a_worker_prints_lines_and_only_when_it_lasts() -> None:
    done = run("""
        import io, ray

        @ray.remote
        def shown(interval_s):
            from ray.experimental import tqdm_ray

            tqdm_ray.LINE_INTERVAL_S = interval_s
            file = io.StringIO()
            with tqdm_ray.tqdm(total=2, desc="rows", position=3, file=file) as bar:
                bar.update(1)
                bar.refresh()
            return file.getvalue()

        assert ray.get(shown.remote(3600)) == ""
        print(ascii(ray.get(shown.remote(0))))
    """)
    assert "1/2" in done.stdout and "\\r" not in done.stdout and "\\x1b" not in done.stdout
