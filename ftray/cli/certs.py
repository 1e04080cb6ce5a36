"""`ftray certs`: creates, renews and shows the certificates for TLS.

Role: shell over `admin/certificates.py`.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click

from ftray.base.wire.text import visible
from ftray.base.wire.tls_setting import TLS_DIR_VARIABLE
from ftray.cli.options import Folder, prints_answer
from ftray.cli.output import USAGE, Failure, warn
from ftray.exceptions import TlsError

DAYS_MAX = 36_500


@click.group("certs")
def command() -> None:
    """Create, renew or show the certificates for TLS.

    \b
    Examples:
      ftray certs create ~/tls --host head.example.com
      ftray start --head --host 0.0.0.0 --tls-dir ~/tls
      ftray certs renew ~/tls

    \b
    Exit codes:
      0  success
      1  a file exists, is missing or is unusable; the message says which
      2  usage error
    """


def _issuing_options[F: Callable[..., Any]](function: F) -> F:
    options = (
        click.option(
            "--host",
            "hosts",
            metavar="NAME",
            multiple=True,
            help="A name or IP address at which browsers reach the dashboard; repeatable. Nodes need none.",
        ),
        click.option(
            "--days",
            type=click.IntRange(1, DAYS_MAX),
            default=365,
            show_default=True,
            help="How long the certificate is valid.",
        ),
        click.option("--ca-key", type=click.Path(dir_okay=False), help="The CA's key.  [default: DIR.ca.key]"),
    )
    for option in reversed(options):
        function = option(function)
    return function


def _show(answer: dict[str, Any]) -> None:
    certificate = answer["certificate"]
    authority = answer["ca"]
    click.secho(f"The certificates in {visible(answer['tls_dir'])} are valid.", bold=True)
    _line("Certificate", f"{certificate['subject']}, expires {certificate['not_after']}")
    _line("Hosts", ", ".join(certificate["hosts"]) or "none")
    _line("CA", f"{authority['subject']}, expires {authority['not_after']}")
    _line("CA's SHA-256", authority["sha256"])
    if "warning" in answer:
        warn(answer["warning"])


def _line(what: str, text: str) -> None:
    click.echo(f"  {what + ':':<14} {visible(text)}")


def _show_created(answer: dict[str, Any]) -> None:
    _show(answer)
    _line("The CA's key", f"{answer['ca_key']} (keep it safe; nodes do not need it)")
    folder = shlex.quote(answer["tls_dir"])
    _line("Use it", f"ftray start --tls-dir {folder} ..., with a copy of the folder on each machine")


def _show_renewed(answer: dict[str, Any]) -> None:
    _show(answer)
    _line("Next", "copy tls.crt to the other machines; no node needs a restart")


@command.command("create")
@click.argument("folder", metavar="DIR", type=Folder())
@_issuing_options
@prints_answer(_show_created)
def create(folder: str, hosts: tuple[str, ...], days: int, ca_key: str | None) -> dict[str, Any]:
    """Write a new CA and a certificate for all nodes.

    DIR gets ca.crt, tls.crt and tls.key: copy it to every machine. The CA's key, which only renewals need, is written
    beside it. No file is overwritten.
    """
    from ftray.operations.admin import certificates

    with _explained(folder):
        certificates.create(folder, hosts, days, ca_key)
        return {**_checked(folder), "ca_key": os.path.abspath(ca_key or certificates.ca_key_path(folder))}


@command.command("renew")
@click.argument("folder", metavar="DIR", type=Folder(), envvar=TLS_DIR_VARIABLE)
@_issuing_options
@prints_answer(_show_renewed)
def renew(folder: str, hosts: tuple[str, ...], days: int, ca_key: str | None) -> dict[str, Any]:
    """Replace tls.crt with a new certificate from the same CA.

    It keeps its key and names; --host adds names. Running nodes use the new file for new connections.
    """
    from ftray.operations.admin import certificates

    with _explained(folder):
        certificates.renew(folder, hosts, days, ca_key)
        return _checked(folder)


@command.command("show")
@click.argument("folder", metavar="DIR", type=Folder(), envvar=TLS_DIR_VARIABLE)
@prints_answer(_show)
def show(folder: str) -> dict[str, Any]:
    """Check a folder as a node does, and show its names and dates."""
    with _explained(folder):
        return _checked(folder)


@contextmanager
def _explained(folder: str) -> Iterator[None]:
    if not folder.strip():
        raise Failure("DIR is empty: give a folder", exit_code=USAGE)
    try:
        yield
    except TlsError as error:
        raise Failure(str(error)) from None
    except ValueError as error:
        raise Failure(f"--host: {error}", exit_code=USAGE) from None
    except OSError as error:
        raise Failure(f"cannot write {error.filename or folder}: {error.strerror}") from None


def _checked(folder: str) -> dict[str, Any]:
    from ftray.base.wire.tls_folder import TlsFolder
    from ftray.operations.admin.certificates import describe

    warning = TlsFolder(folder).expiry_warning(time.time())
    return {**describe(folder), **({"warning": warning} if warning else {})}
