"""Option types and options that several commands share.

Role: shell, since it looks up this user's session root.
"""

from __future__ import annotations

import functools
import json
import math
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from ftray.base.environ import variables_set
from ftray.cli.output import finish

Connect = Callable[..., AbstractContextManager["ClusterConnection"]]
"""`find.connect`, with the command's root and address."""

if TYPE_CHECKING:
    from ftray.operations.admin.connection import ClusterConnection

    _ParamType = click.ParamType[Any]
else:  # older versions of click are not generic
    _ParamType = click.ParamType


class ByteSize(_ParamType):
    """A size such as `512MB` or `2GiB`, in bytes."""

    name = "bytes"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        from ftray.base.user_input.sizes import parse_size

        try:
            return parse_size(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Amount(_ParamType):
    """A resource amount: a number of at least 0, shown without a needless fraction."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            amount = float(value)
        except TypeError, ValueError:
            self.fail(f"{value!r} is not a number", param, ctx)
        if not (math.isfinite(amount) and amount >= 0):
            self.fail(f"{value} is not a number of at least 0", param, ctx)
        return int(amount) if amount == int(amount) else amount


class Finite(click.FloatRange):
    """A finite number in a range. NaN needs its own check, because every comparison with it is false."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a number", param, ctx)
        return float(number)


class JsonObject(_ParamType):
    """A JSON object with string keys whose values are all numbers (`numbers`), or all strings."""

    name = "json"

    def __init__(self, numbers: bool) -> None:
        self.numbers = numbers

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> dict[str, Any]:
        example = "'{\"disk\": 2}'" if self.numbers else '\'{"zone": "b"}\''
        if not isinstance(value, dict):
            try:
                value = json.loads(value)
            except ValueError as error:
                self.fail(f"not valid JSON ({error}): write an object, for instance {example}", param, ctx)
        if not isinstance(value, dict):
            self.fail(f"not a JSON object: write for instance {example}", param, ctx)
        wanted = "a number of at least 0" if self.numbers else "a string"
        for key, each in value.items():
            if not (_is_amount(each) if self.numbers else isinstance(each, str)):
                self.fail(f"the value of {key!r} is not {wanted}: write for instance {example}", param, ctx)
        return value


def _is_amount(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < math.inf


def json_option[F: Callable[..., Any]](function: F) -> F:
    """`--json`, passed as `as_json`."""
    return click.option("--json", "as_json", is_flag=True, help="Print one JSON object and nothing else.")(function)


class Folder(click.Path):
    """A folder that may not exist yet, as an absolute path."""

    def __init__(self) -> None:
        super().__init__(file_okay=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        path = str(super().convert(value, param, ctx))
        if not path.strip():
            return path  # each command interprets an empty path itself
        try:
            return os.path.abspath(path)
        except FileNotFoundError:
            self.fail(
                f"{path!r} is relative to the current folder, which has been removed: change to another one", param, ctx
            )


def session_root_option[F: Callable[..., Any]](function: F) -> F:
    """`--session-root`, passed as `session_root` (None for the default), and `--tls-dir`."""
    return click.option(
        "--session-root",
        type=Folder(),
        envvar="FTRAY_SESSION_ROOT",
        help="Folder of the sessions; FTRAY_SESSION_ROOT sets it for programs too.  [default: /tmp/ftray-UID]",
    )(tls_dir_option(function))


def tls_dir_option[F: Callable[..., Any]](function: F) -> F:
    """`--tls-dir`, which sets FTRAY_TLS_DIR for this command and the processes that it starts."""
    return click.option(
        "--tls-dir",
        type=Folder(),
        expose_value=False,
        callback=_export_tls_dir,
        help="Use your own certificates: the ca.crt, tls.crt and tls.key of this folder.  [default: FTRAY_TLS_DIR, or "
        "that of the cluster's node on this machine]",
    )(function)


def no_tls_option[F: Callable[..., Any]](function: F) -> F:
    """`--no-tls`, which sets FTRAY_ENCRYPT_LINKS=0 for the nodes that this command starts."""
    return click.option(
        "--no-tls",
        is_flag=True,
        expose_value=False,
        callback=_export_no_tls,
        help="Do not encrypt links between machines, unless there is a --tls-dir. Nodes take this from their heads.",
    )(function)


def _export_no_tls(ctx: click.Context, param: click.Parameter, is_given: bool) -> None:
    if is_given:
        _export(ctx, "FTRAY_ENCRYPT_LINKS", "0")


def _export_tls_dir(ctx: click.Context, param: click.Parameter, folder: str | None) -> None:
    from ftray.base.wire.tls_setting import TLS_DIR_VARIABLE

    if folder is None:
        return
    if not folder.strip():  # An unset shell variable must not turn the certificates off.
        raise click.BadParameter("it is empty")
    _export(ctx, TLS_DIR_VARIABLE, folder)


def _export(ctx: click.Context, name: str, value: str) -> None:
    """Sets a variable until the command ends."""
    ctx.find_root().with_resource(variables_set({name: value}))


def address_option_with[F: Callable[..., Any]](text: str, *variables: str) -> Callable[[F], F]:
    """`address_option` with another help text. `variables` are read before FTRAY_ADDRESS."""
    names = [*variables, "FTRAY_ADDRESS"]

    def checked(ctx: click.Context, param: click.Parameter, address: str | None) -> str | None:
        if address is None or address.strip():
            return address and address.strip()
        # An unset shell variable was passed, which must not hide the environment's address.
        ctx.set_parameter_source("address", ParameterSource.ENVIRONMENT)
        return next(filter(None, (os.environ.get(name, "").strip() for name in names)), "")

    return click.option("--address", metavar="ADDRESS", envvar=names, callback=checked, help=text)


def address_option[F: Callable[..., Any]](function: F) -> F:
    """`--address`, passed as `address` (None for the newest session). `find.py` resolves it."""
    text = (
        "HOST:PORT of a head, the URL of a dashboard, the folder of a session, or auto.  [default: FTRAY_ADDRESS, or "
        "the newest session]"
    )
    return address_option_with(text)(function)


def prints_answer(show: Callable[[dict[str, Any]], None]) -> Callable[[Callable[..., dict[str, Any]]], Any]:
    """Adds `--json`. The command returns its answer, which `show` prints as text, or raises Failure."""

    def decorate(body: Callable[..., dict[str, Any]]) -> Any:
        @functools.wraps(body)
        def run(as_json: bool, **options: Any) -> None:
            finish(as_json, lambda: body(**options), show)

        return json_option(run)

    return decorate


def on_cluster(show: Callable[[dict[str, Any]], None]) -> Callable[[Callable[..., dict[str, Any]]], Any]:
    """Adds the options that find a cluster, and `--json`. The command gets a `Connect`, and returns its answer."""

    def decorate(body: Callable[..., dict[str, Any]]) -> Any:
        @functools.wraps(body)
        def run(address: str | None, session_root: str | None, **options: Any) -> dict[str, Any]:
            from ftray.cli.find import connect

            return body(functools.partial(connect, session_root, address), **options)

        return address_option(session_root_option(prints_answer(show)(run)))

    return decorate


def addresses(text: str) -> list[str]:
    """`HOST:PORT[,HOST:PORT..]` as endpoints. Raises ValueError for invalid text."""
    from ftray.base.wire.endpoints import is_name

    if "://" in text:
        raise ValueError(f"{text!r:.200} is a URL: give a head's HOST:PORT, which `ftray status --address URL` shows")
    endpoints = []
    for part in text.split(","):
        host, _, port = part.strip().removeprefix("tcp:").rpartition(":")
        if not host or (":" in host and is_name(host)) or not port.isdecimal() or not 0 < int(port) < 65536:
            raise ValueError(f"{part.strip()!r} is not HOST:PORT (for instance 10.0.0.5:6380 or [fd00::5]:6380)")
        endpoints.append(f"tcp:{host}:{port}")
    return endpoints
