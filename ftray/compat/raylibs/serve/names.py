"""Adds the private names of Ray's core that only Serve uses. Wiring, done before Serve is loaded."""

from __future__ import annotations

import copyreg
from collections.abc import Callable
from typing import Any

from ftray.api.generators import ObjectRefGenerator
from ftray.compat.raylibs import helpers
from ftray.compat.raylibs.private_names import add, add_methods
from ftray.compat.raylibs.serve import commands, placement, replica_grpc, step_functions, streams
from ftray.owner.shell.objects.refs import ObjectRef

PACKAGE: dict[str, Any] = {"__path__": []}


class PlainPickling:
    """Registers serializers for `cloudpickle.dumps`, with which Serve saves an application."""

    def _register_cloudpickle_serializer(
        self, cls: type, custom_serializer: Callable[[Any], Any], custom_deserializer: Callable[[Any], Any]
    ) -> None:
        self._register_cloudpickle_reducer(cls, lambda value: (custom_deserializer, (custom_serializer(value),)))

    def _register_cloudpickle_reducer(self, cls: type, reducer: Callable[[Any], Any]) -> None:
        copyreg.pickle(cls, reducer)


class Unused:
    """Exists for imports: Serve needs it only for deployments in Java, and for tracing."""


def no_instance() -> str:
    """A node does not know which of a cloud's machines it is."""
    return ""


NEW_MODULES: dict[str, dict[str, Any]] = {
    "ray._common.tls_utils": {"add_port_to_grpc_server": replica_grpc.add_port},
    "ray._private.grpc_utils": {
        "create_grpc_server_with_interceptors": replica_grpc.create_server,
        "init_grpc_channel": replica_grpc.open_channel,
    },
    "ray._private.authentication": PACKAGE,
    "ray._private.authentication.authentication_utils": {"is_token_auth_enabled": helpers.never},
    "ray._private.authentication.http_token_authentication": {"start_metrics_wsgi_server": helpers.refuse_haproxy},
    "ray.autoscaler._private.cli_logger": {"cli_logger": commands.Printer()},
    "ray.dashboard.modules.dashboard_sdk": {"parse_runtime_env_args": commands.parse_runtime_env},
    "ray.dashboard.modules.serve": PACKAGE,
    "ray.dashboard.modules.serve.sdk": {"ServeSubmissionClient": commands.SubmissionClient},
    "ray.util.pdb": {"_is_ray_debugger_post_mortem_enabled": helpers.never},
    "ray.util.serialization_addons": {"apply": helpers.do_nothing},
    "ray.util.tracing": PACKAGE,
    "ray.util.tracing.tracing_helper": {"_DictPropagator": Unused, "_is_tracing_enabled": helpers.never},
}
ADDED_NAMES: dict[str, dict[str, Any]] = {
    "ray._raylet": {
        "IMPLICIT_RESOURCE_PREFIX": placement.IMPLICIT_RESOURCE_PREFIX,
        "MessagePackSerializer": Unused,
        "merge_instantaneous_total_cython": step_functions.total,
        "node_labels_match_selector": placement.labels_match,
        "time_weighted_average_cython": step_functions.average,
    },
    "ray.util": {"get_node_instance_id": no_instance},
    "ray.util.placement_group": {"validate_placement_group": placement.validate_group},
    "ray.util.serialization": {"StandaloneSerializationContext": PlainPickling},
}
METHODS: dict[type, dict[str, Any]] = {
    ObjectRef: {"_on_ready": streams.on_ready, "_ready": streams.ready},
    ObjectRefGenerator: {"_get_next_ref_n": streams.get_next_ref_n, "_consume_next_ref_n": streams.consume_next_ref_n},
}


def add_all() -> None:
    add(NEW_MODULES, ADDED_NAMES)
    add_methods(METHODS)
