"""ftray has every public name, parameter and option of the installed Ray Core, except those listed here."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from benchmarks.isolation import private_home
from ftray.api.absent import ABSENT, ABSENT_NAMES
from ftray.api.calls.options import UNSUPPORTED

EXPLAINED = {
    "{}:{}".format(*name.removeprefix("ftray").rpartition(".")[::2]).removeprefix(".")
    for name in (*ABSENT, *ABSENT_NAMES)
}
"""Using one of these raises an error that says what to do instead."""

LEFT_OUT = {
    "the layout of Ray's ids, which name a job, an actor or an address": (
        ":*.redis_shard_hash", ":*.job_id", ":*ID.of", ":TaskID.actor_id", ":TaskID.for_*", ":Object*.owner_address",
        ":Object*.call_site", ":Object*.tensor_transport",
    ),
    "Ray raises NotImplementedError": (
        ":ObjectRefGenerator.*close", ":ObjectRefGenerator.*send", ":ObjectRefGenerator.*throw",
    ),
    "fields of runtime environments that are refused": tuple(
        f"runtime_env:RuntimeEnv.{name}"
        for name in ("conda_*", "py_container_*", "image_uri", "java_jars", "nsight", "preload_modules", "rocprof_sys")
    ),
    "helpers of Ray's own implementation": (
        ":widgets", "*:T", "runtime_env:*_fields", "runtime_env:*proto*", "runtime_env:RuntimeEnvConfig.default_config",
        "runtime_env:RuntimeEnvConfig.parse_*", "runtime_env:RuntimeEnv.*_uri", "runtime_env:RuntimeEnv.plugin*",
        "runtime_env:RuntimeEnv.get_extension", "runtime_env:RuntimeEnv.virtualenv_name",
        "job_config:JobConfig.ensure_logging_config", "experimental.internal_kv:_internal_kv_reset",
        "experimental.internal_kv:internal_kv_get_gcs_client", "util.placement_group:check_*",
        "util.placement_group:validate_*",
    ),
    "rewriting, drawing and compiling graphs": (
        "dag:*.apply_*", "dag:*.traverse_and_apply", "dag:*.get_other_args_to_resolve", "dag:*.type_hint", "dag:*_KEY",
        "dag:ClassMethodNode.*class_method*", "dag:ClassMethodNode.num_returns", "dag:ClassMethodNode.output_idx",
        "dag:Input*.get_result_type", "dag:InputNode.set_context", "dag:InputAttributeNode.key", "dag:plot",
        "dag:CollectiveOutputNode", "dag:*Future", "dag:DAGContext",
    ),
    "`ftray.client` is a package; a client connects with `init`": (":client",),
    "ftray follows the leading head by itself": ("exceptions:GcsPassiveError",),
    "macOS, and slices of TPU pods": ("util.accelerators:APPLE_*", "util.accelerators:tpu"),
}  # fmt: skip
"""Reason -> patterns of `module:name`."""

OTHER_PARAMETERS = {
    "only the runtime constructs these": (
        ":ObjectRefGenerator", "actor:Actor*", "remote_function:RemoteFunction", "runtime_context:RuntimeContext",
        "dag:*Node", "exceptions:*",
    ),
    "they name the arguments of `wait` that they pass on": ("util:as_completed", "util:map_unordered"),
}  # fmt: skip
PRIVATE_PARAMETERS = {"_use_object_store", "_disable_job_level_lineage_reconstruction"}

Surface = dict[str, list[str]]


@pytest.fixture(scope="module")
def surfaces(tmp_path_factory: pytest.TempPathFactory) -> tuple[Surface, Surface]:
    """Ray's API, and ftray's under the same names."""
    home = tmp_path_factory.mktemp("home")

    def run(*arguments: str | Path) -> str:
        command = [sys.executable, Path(__file__).with_name("api_surface.py"), *arguments]
        return subprocess.check_output(command, env={**os.environ, **private_home(home)}, encoding="utf-8")

    (home / "ray.json").write_text(rays := run("ray"), encoding="utf-8")
    return json.loads(rays), json.loads(run("ftray", home / "ray.json"))


def patterns(table: dict[str, tuple[str, ...]]) -> list[str]:
    return [pattern for each in table.values() for pattern in each]


def test_every_name_is_there_or_listed(surfaces: tuple[Surface, Surface]) -> None:
    rays, ours = surfaces
    absent = rays.keys() - ours.keys()
    missing = {name for name in absent if ":" not in (owner := name.rpartition(".")[0]) or owner not in absent}
    unlisted = {name for name in missing - EXPLAINED if not any(fnmatchcase(name, x) for x in patterns(LEFT_OUT))}
    assert unlisted == set()
    assert [x for x in patterns(LEFT_OUT) if not any(fnmatchcase(name, x) for name in missing)] == []


def test_every_parameter_and_option_is_there_or_listed(surfaces: tuple[Surface, Surface]) -> None:
    rays, ours = surfaces
    missing = {
        name: set(rays[name]) - set(parameters) - PRIVATE_PARAMETERS - UNSUPPORTED.keys()
        for name, parameters in ours.items()
        if "**" not in parameters and not any(fnmatchcase(name, x) for x in patterns(OTHER_PARAMETERS))
    }
    assert {name: each for name, each in missing.items() if each} == {}
    assert UNSUPPORTED.keys() - {"tensor_transport"} <= {*rays["options:task"], *rays["options:actor"]}


def test_init_takes_all_of_rays_options(surfaces: tuple[Surface, Surface]) -> None:
    from ftray import init
    from ftray.driver.init_types import check_names

    rays, ours = surfaces
    check_names(dict.fromkeys(set(rays[":init"]) - set(ours[":init"])), init)
