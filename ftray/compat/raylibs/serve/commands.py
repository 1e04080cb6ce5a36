"""What the `serve` command needs: a client of the cluster, and printing.

Role: shell. Ray's client calls routes of its dashboard. This one joins the cluster as a driver, so the command works
without a dashboard, and whichever head is alive.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
from collections.abc import Container
from importlib import import_module
from types import ModuleType
from typing import Any

import click

import ftray
from ftray.exceptions import FtrayError

RAYS_DEFAULT_ADDRESS = "http://localhost:8265"
NAMESPACE = "serve"
START_FIELDS = {
    "proxy_location": "proxy_location",
    "global_logging_config": "logging_config",
    "global_tracing_config": "tracing_config",
    "controller_options": "controller_options",
}
"""A parameter of the function that starts Serve -> the field of a configuration file that gives its value."""


class Printer:
    def print(self, text: str) -> None:
        click.echo(text)

    info = success = print

    def warning(self, text: str) -> None:
        click.echo(text, err=True)

    error = warning


def parse_runtime_env(
    runtime_env: str | None = None, runtime_env_json: str | None = None, working_dir: str | None = None
) -> dict[str, Any]:
    if runtime_env is not None and runtime_env_json is not None:
        raise click.UsageError("give either --runtime-env or --runtime-env-json, not both")
    if runtime_env is not None:
        with open(runtime_env, "rb") as file:
            given = import_module("yaml").safe_load(file)
    else:
        given = json.loads(runtime_env_json or "{}")
    return {**(given or {}), **({} if working_dir is None else {"working_dir": working_dir})}


def import_from_here(scripts: ModuleType) -> None:
    """Lets a controller that this command starts find applications in the current folder. Ray's finds those in the
    folder of `ray start`, which is usually the same."""
    sys.path.append(os.getcwd())


def start_arguments(wanted: Any, parameters: Container[str]) -> dict[str, Any]:
    """The arguments that start Serve for a configuration file. Older versions of Serve have fewer parameters."""
    arguments = {name: getattr(wanted, field) for name, field in START_FIELDS.items() if name in parameters}
    http_options = wanted.http_options.model_dump()
    if "proxy_location" not in parameters:
        location = wanted.proxy_location.value
        http_options["location"] = "NoServer" if location == "Disabled" else location
    return {**arguments, "http_options": http_options, "grpc_options": wanted.grpc_options.model_dump()}


class SubmissionClient:
    def __init__(self, address: str) -> None:
        if address == RAYS_DEFAULT_ADDRESS:
            address = os.environ.get("FTRAY_ADDRESS") or os.environ.get("RAY_ADDRESS") or "auto"
        if not ftray.is_initialized():
            try:
                ftray.init(address=address, namespace=NAMESPACE, log_to_driver=False)
            except FtrayError as error:
                raise click.ClickException(str(error)) from error

    def _client(self) -> Any:
        """Serve's client; None if Serve is not running."""
        return import_module("ray.serve.context")._get_global_client(raise_if_no_controller_running=False)

    def get_serve_details(self) -> Any:
        if (client := self._client()) is None:
            return import_module("ray.serve.schema").ServeInstanceDetails.get_empty_schema_dict()
        return client.get_serve_details()

    def deploy_applications(self, config: dict[str, Any]) -> None:
        wanted = import_module("ray.serve.schema").ServeDeploySchema.model_validate(config)
        start = import_module("ray.serve._private.api").serve_start
        client = start(**start_arguments(wanted, inspect.signature(start).parameters))
        if wanted.logging_config:
            client.update_global_logging_config(wanted.logging_config)
        client.deploy_apps(wanted)

    def delete_applications(self) -> None:
        if self._client() is not None:
            import_module("ray.serve").shutdown()
