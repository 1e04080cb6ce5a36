"""Which of Ray's libraries load under the alias. Small folders stand in for an installed Ray."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from types import SimpleNamespace

import pytest

import ftray
from ftray.autoscaler.records import TYPE_LABEL
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.compat.api_version import RAY_VERSION
from ftray.compat.raylibs.cluster import max_resources
from ftray.compat.raylibs.serve.commands import start_arguments
from ftray.compat.raylibs.versions import SUPPORTED, TESTED_VERSIONS, UNSUPPORTED, refusal
from ftray.gcs.state.tables import NodeRecord


@pytest.mark.parametrize("library", SUPPORTED)
def test_a_refusal_lists_what_is_missing_and_names_a_version(library):
    assert RAY_VERSION in TESTED_VERSIONS and refusal(library, "2.55.0") is None
    text = refusal(library, "2.55.0", ["ray.a", "ray.b"])
    assert "Ray 2.55.0 is not supported" in text and "ray.a, ray.b" in text and f"=={TESTED_VERSIONS[-1]}'" in text
    assert "Ray is not installed" in refusal(library, None)


@pytest.mark.parametrize("library", UNSUPPORTED)
def test_other_libraries_are_refused_with_any_version(library):
    assert all("does not run on ftray" in refusal(library, version) for version in (RAY_VERSION, None))


def run_with(folder, files, program):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    paths = os.pathsep.join([str(folder), os.path.dirname(os.path.dirname(ftray.__file__))])
    source = "import ftray.compat; ftray.compat.install()\n" + textwrap.dedent(program)
    done = subprocess.run(
        [sys.executable, "-c", source], env={**os.environ, "PYTHONPATH": paths}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def test_a_ray_that_lacks_helpers_is_refused_by_every_kind_of_import_but_lets_xgboost_ray_load(tmp_path):
    files = {
        "ray/__init__.py": "raise SystemExit('Ray was loaded')",
        "ray/_version.py": 'version = "2.55.0"',
        "ray/tune/__init__.py": "raise SystemExit('Tune was loaded')",
        "ray/train/__init__.py": "",
        "ray/data/__init__.py": "",
        "xgboost_ray/__init__.py": "",
        "xgboost_ray/tune.py": "from ray.train._internal.session import get_session",
    }
    program = """
        import importlib.util, ray

        def message_of(statement):
            try:
                exec(statement)
            except (ImportError, AttributeError) as error:
                return str(error)

        for statement in ("import ray.tune", "from ray import tune", "from ray.train.torch import x", "ray.data.range"):
            assert "Ray 2.55.0 is not supported" in message_of(statement), statement
        assert "does not run on ftray" in message_of("from ray import llm")
        assert ray.__version__ == "2.55.0"
        assert importlib.util.find_spec("ray.tune") is None and not hasattr(ray, "tune")

        import xgboost_ray.tune
        assert xgboost_ray.tune.get_session() is None
        for statement in ("from ray.train import report", "import ray.train.torch"):
            assert "Ray 2.55.0 is not supported" in message_of(statement), statement
    """
    run_with(tmp_path, files, program)


def test_a_tested_ray_gives_its_libraries_but_not_its_core(tmp_path):
    files = {
        "ray/__init__.py": "raise SystemExit('Ray was loaded')",
        "ray/_version.py": f'version = "{RAY_VERSION}"',
        "ray/_common/__init__.py": "",
        "ray/_common/usage/usage_lib.py": "raise SystemExit('usage statistics were loaded')",
        "ray/_private/log.py": "def generate_logging_config(): pass",
        "ray/_private/node.py": "raise SystemExit('the core was loaded')",
        "ray/tune/__init__.py": "from ray._common.usage.usage_lib import usage_stats_enabled",
    }
    program = """
        import importlib.util, ray

        assert ray.tune.usage_stats_enabled() is False
        assert importlib.util.find_spec("ray._private.node") is None
    """
    run_with(tmp_path, files, program)


def untested_ray(libraries):
    return {
        "ray/__init__.py": "raise SystemExit('Ray was loaded')",
        "ray/_version.py": 'version = "2.99.0"\ncommit = "abc"',
        "ray/_common/__init__.py": "",
        "ray/_private/log.py": "def generate_logging_config(): pass",
        "ray/includes/object_ref.pyi": "class ObjectRef:\n def _on_completed(self): ...\n def _new(self): ...",
        **{f"ray/{name}": textwrap.dedent(text) for name, text in libraries.items()},
    }


def test_an_untested_ray_loads_with_a_warning_unless_it_uses_a_missing_name(tmp_path):
    libraries = {
        "tune/__init__.py": """
            import ray  # ray.only_in_a_comment
            from ray._raylet import GcsClient
            def later(ref, gcs_client):
                return ray._private.worker.global_worker.mode, ref._on_completed, gcs_client.get_draining_nodes
        """,
        "tune/tests/test_it.py": "import ray._private.only_in_tests",
        "data/__init__.py": "raise SystemExit('Data was loaded')",
        "data/deep/down.py": """
            def later(self, ref):
                import ray._private.new_module.part
                from ray._raylet import NewClass, ObjectRef
                return ray.util.new_function(), ref._new(), self._gcs_client.new_call()
        """,
    }
    program = """
        import importlib.metadata, pytest, ray

        with pytest.raises(ImportError) as refused:
            import ray.data
        assert (
            "lacks: gcs_client.new_call, ray.ObjectRef._new, ray._private.new_module, ray._raylet.NewClass, "
            "ray.util.new_function. On each node"
        ) in str(refused.value), refused.value
        with pytest.warns(UserWarning, match="Ray 2.99.0 is not tested"):
            import ray.tune
        assert (ray.__version__, importlib.metadata.version("ray"), ray.__commit__) == ("2.99.0", "2.99.0", "abc")
    """
    run_with(tmp_path, untested_ray(libraries), program)


def test_a_library_whose_import_has_failed_is_not_handed_out(tmp_path):
    program = """
        import pytest

        for statement in ("import ray.tune", "from ray import tune", "import ray; ray.tune"):
            with pytest.raises((ImportError, AttributeError), match="not_installed"):
                exec(statement)
    """
    run_with(tmp_path, untested_ray({"tune/__init__.py": "from ray import tune\nimport not_installed"}), program)


def oldest_ray(libraries):
    return {**untested_ray(libraries), "ray/_version.py": f'version = "{TESTED_VERSIONS[0]}"'}


def test_an_older_data_cancels_without_reading_an_actor_from_a_tasks_id(tmp_path):
    libraries = {
        "data/__init__.py": "",
        "data/_internal/__init__.py": "",
        "data/_internal/execution/__init__.py": "",
        "data/_internal/execution/interfaces/__init__.py": "",
        "data/_internal/execution/interfaces/physical_operator.py": """
            class OpTask(str):
                def get_waitable(self): return self
                def _cancel(self, force): self.actor_id()
        """,
    }
    program = """
        from ray.data._internal.execution.interfaces.physical_operator import OpTask
        from ftray.compat.raylibs import handles

        def cancel(work, force=False):
            if force and work == "call":
                raise ValueError
            cancelled.append((work, force))

        handles.cancel = cancel
        cancelled = []
        for work, force in (("task", False), ("task", True), ("call", True)):
            OpTask(work)._cancel(force)
        assert cancelled == [("task", False), ("task", True), ("call", False)]
    """
    run_with(tmp_path, oldest_ray(libraries), program)


def test_an_older_serve_that_calls_grpc_itself_gets_a_guarded_port(tmp_path):
    libraries = {
        "serve/__init__.py": "",
        "serve/_private/__init__.py": "",
        "serve/_private/replica.py": "import grpc\nclass ReplicaActor: pass",
        "serve/_private/request_router/__init__.py": "",
        "serve/_private/request_router/replica_wrapper.py": "import grpc",
    }
    grpc = "from unittest.mock import MagicMock\naio = MagicMock()\n"
    grpc += "ssl_server_credentials = MagicMock()\nssl_channel_credentials = MagicMock()"
    program = """
        import grpc, pickle
        from unittest.mock import Mock
        from ray.serve._private import replica
        from ray.serve._private.request_router import replica_wrapper
        from ftray.compat.raylibs.serve import replica_grpc

        replica_grpc.running_core = lambda: Mock(runtime=Mock(token=b"token"))
        replica_grpc.get_node_ip_address = lambda: "127.0.0.1"
        replica.grpc.aio.server(options=[]).add_insecure_port("[::]:0")
        assert grpc.aio.server().add_secure_port.call_args.args[0] == "127.0.0.1:0"
        assert grpc.ssl_server_credentials.call_args.kwargs["require_client_auth"]

        of_a_router = pickle.loads(pickle.dumps(replica_wrapper.grpc))
        of_a_router.aio.insecure_channel("127.0.0.1:1").unary_unary("method")(b"request")
        assert grpc.aio.secure_channel.called and not grpc.aio.insecure_channel.called
    """
    run_with(tmp_path, {**oldest_ray(libraries), "grpc.py": grpc}, program)


@pytest.mark.parametrize(("location", "former"), [("EveryNode", "EveryNode"), ("Disabled", "NoServer")])
def test_a_configuration_starts_serve_with_the_parameters_of_its_version(location, former):
    options = SimpleNamespace(model_dump=dict)
    wanted = SimpleNamespace(http_options=options, grpc_options=options, proxy_location=SimpleNamespace(value=location))
    assert start_arguments(wanted, ()) == {"http_options": {"location": former}, "grpc_options": {}}
    newer = start_arguments(wanted, ["proxy_location"])
    assert newer == {"http_options": {}, "grpc_options": {}, "proxy_location": wanted.proxy_location}


def test_an_applications_state_is_picklable(tmp_path):
    program = """
        import pickle
        from starlette.datastructures import State

        assert pickle.loads(pickle.dumps(State({"answer": 42}))).answer == 42
    """
    run_with(tmp_path, {}, program)


def test_the_limit_of_a_cluster_counts_its_fixed_nodes_and_the_best_choice_of_launches():
    types = (
        NodeType(name="small", resources={"CPU": 2}, max_nodes=10),
        NodeType(name="large", resources={"CPU": 8, "GPU": 1}, max_nodes=2),
    )
    live = [
        NodeRecord(b"head", "", {"CPU": 1, "memory": 5}, {}, 0, "", 0),
        NodeRecord(b"launched", "", {"CPU": 2, "memory": 100}, {TYPE_LABEL: "small"}, 0, "", 0),
    ]
    assert max_resources(ClusterSpec(name="c", node_types=types), live) == {"CPU": 37, "GPU": 2, "memory": 1005}
    limited = ClusterSpec(name="c", node_types=types, max_nodes=3)
    assert max_resources(limited, live) == {"CPU": 19, "GPU": 2, "memory": 305}
