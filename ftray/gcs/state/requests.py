"""A client's command as a replica receives and journals it.

Role: pure.
"""

from __future__ import annotations

import math

import msgspec

from ftray.gcs.state.commands import AnyCommand, CreateGroup, RegisterActor, RegisterNode, decode_command
from ftray.gcs.state.errors import CommandError
from ftray.gcs.state.sessions import checksum_of
from ftray.gcs.state.state import GcsState, admit, admit_to
from ftray.gcs.state.tables import Code, Result

AMOUNT_MAX = 1 << 60
"""The largest amount of a resource, as in `scheduling/resources.py`. It is checked here, since `GcsState.apply` must
accept what earlier releases did."""


class Request(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A command as a client sent it, and the payload of a journal entry. The managers' have an empty `client_id`."""

    client_id: bytes
    sequence: int
    command: bytes


encode_request = msgspec.msgpack.Encoder().encode


decode_request = msgspec.msgpack.Decoder(Request).decode


def _resources_in(command: AnyCommand) -> list[dict[str, float]]:
    if isinstance(command, RegisterNode | RegisterActor):
        return [command.resources]
    return command.bundles if isinstance(command, CreateGroup) else []


def check_request(request: Request, state: GcsState, value_bytes_max: int) -> AnyCommand | Result:
    """The decoded command, or its result if it must not be written."""
    known = state.recall(request.client_id, request.sequence, checksum_of(request.command))
    if known is not None:
        return known
    try:
        command = decode_command(request.command)
    except CommandError as error:
        return Result(Code.INVALID, str(error), state.revision)
    if any(AMOUNT_MAX < amount < math.inf for each in _resources_in(command) for amount in each.values()):
        return Result(Code.INVALID, "the amount of a resource is too large (the limit is 2**60)", state.revision)
    refused = admit(command, value_bytes_max, len(request.command)) or admit_to(state.store, command)
    return command if refused is None else Result(Code.TOO_LARGE, refused, state.revision)
