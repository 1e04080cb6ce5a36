"""`ftray heads`: shows and changes the heads of a replicated cluster, and backs up and restores the GCS.

Role: shell. Queries each head at its advertised endpoint. Changes go to the leader, and are retried if leadership
moves. A command returns when its change is complete.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any

import click

from ftray import VERSION
from ftray.base.ids import short_object
from ftray.base.wire.head_queries import AddHead, GetHeadStatus, RemoveHead, TransferLeadership
from ftray.base.wire.keyring import Keyring
from ftray.base.wire.messages import NO_CANDIDATE
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.tls_setting import tls_dir_of
from ftray.base.wire.tool_client import ToolError
from ftray.cli.confirmation import will_ask, yes_option
from ftray.cli.find import confirm_on, connect_to, find_cluster, heads_in
from ftray.cli.kept_backups import new_backup_path, show_backup
from ftray.cli.launch import TOKEN_REMEDY
from ftray.cli.options import address_option, addresses, prints_answer, session_root_option
from ftray.cli.output import NOT_FOUND, Failure, warn
from ftray.exceptions import (
    AuthenticationError,
    ClusterNotFoundError,
    FtrayError,
    GcsUnavailableError,
    ProtocolError,
    TlsError,
)
from ftray.gcs.state.errors import BackupError
from ftray.gcs.state.tables import Code
from ftray.operations.admin.backup import back_up, restore
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.heads import are_members_committed, heads_report, members_of, read_heads
from ftray.operations.admin.tunnel import Tunnel

ASK_TIMEOUT_S = 3.0
CHANGE_TIMEOUT_S = 20.0
DONE_TIMEOUT_S = 60.0
CANDIDATE_TIMEOUT_S = 5.0
"""Time allowed for a new, ready head to find the leader."""
POLL_S = 0.05
LISTED_MAX = 10
UNCOMMITTED = "the change has begun, but no majority of the heads has stored it yet; see `ftray heads list`"


def _show(answer: dict[str, Any]) -> None:
    line = "{:<26} {:<9} {:<10} {:>6} {:>10} {:>8}  {}"
    click.secho(line.format("HEAD", "REPLICA", "ROLE", "TERM", "LOG", "LAG", "").rstrip(), bold=True)
    for row in answer["heads"]:
        role = row["role"] if row["voter"] else f"{row['role']} (new)"
        if row["role"] == "away":
            click.echo(line.format(_short(row["endpoint"]), row["replica"][:8], role, "", "", "", row["why"]))
        else:
            more = "its disk is full" if row["disk_full"] else ""
            if row["term"] is None:
                more = "the only head: the cluster stops while it is down"
            numbers = ["" if row[name] is None else row[name] for name in ("term", "last_index", "lag")]
            click.echo(line.format(_short(row["endpoint"]), row["replica"][:8], role, *numbers, more).rstrip())
    members = {row["endpoint"] for row in answer["heads"]}
    for guest in answer["waiting"]:
        at = _short(guest["endpoint"])
        if guest["endpoint"] in members:  # it lost its disk, so it must replace its old replica
            click.echo(f"{at} waits to replace the former head there: ftray heads replace {at} {at}")
        else:
            click.echo(f"{at} waits to be added: ftray heads add {at}, or ftray heads replace OLD {at}")
    if sum(row["voter"] for row in answer["heads"]) == 2:
        click.secho("Two heads need each other, so they survive no failure: add a third.", fg="yellow")
    if answer["problem"]:
        click.secho(answer["problem"], fg="red")


def _show_transfer(answer: dict[str, Any]) -> None:
    _show(answer)
    leader = _short(answer["leader"])
    former = _short(answer["former"])
    click.echo(f"{leader} is now the leader instead of {former}; the transfer took {answer['took_ms']:g} ms")


def _show_backup(answer: dict[str, Any]) -> None:
    warn(*answer["warnings"])
    click.echo(
        f"Wrote {click.format_filename(answer['file'])} ({answer['size_bytes']:,} bytes) at revision "
        f"{answer['revision']}. Actors: {answer['actors']}, placement groups: {answer['placement_groups']}, "
        f"keys: {answer['keys']}, states of durable actors: {answer['actor_states']}."
    )


def _show_restore(answer: dict[str, Any]) -> None:
    for change in ("stopped", "started", "skipped"):
        for row in answer[change]:
            click.echo(f"{change:<8} {_described(row)}" + (f": {row['reason']}" if "reason" in row else ""))
    warn(*answer["warnings"])
    taken = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(answer["taken_s"]))
    counts = ", ".join(f"{len(answer[change])} {change}" for change in ("started", "stopped", "kept", "skipped"))
    outcome = "Nothing was changed. This would restore" if answer["dry_run"] else "Restored"
    click.echo(f"{outcome} the backup of {taken}: {counts}, {answer['keys_added']} keys added.")


@click.group("heads")
def command() -> None:
    """Show, add, remove or replace the heads of a cluster, and back up or restore their state.

    The cluster works while a majority of its heads runs. A head's identity is on its disk: a head that lost its disk
    must be replaced, and must not rejoin as the same member.

    \b
    Examples:
      ftray heads list
      ftray start --head --address a:6380,b:6380 --host d --gcs-dir /var/lib/ftray  # on machine d, then
      ftray heads add d:6380
      ftray heads replace c:6380 d:6380   # d replaces c, which lost its disk
      ftray heads remove c:6380
      ftray heads transfer                # move leadership before maintenance on the leader
      ftray heads transfer b:6380         # make b the leader
      ftray heads backup cluster.backup   # also for a cluster with one head
      ftray heads restore cluster.backup

    \b
    Exit codes:
      0  success
      1  failure; the message gives the cause and a remedy
      2  usage error
      3  no head answers
    """


def _common(show: Callable[[dict[str, Any]], None]) -> Callable[[Callable[..., dict[str, Any]]], Any]:
    return lambda body: address_option(session_root_option(prints_answer(show)(body)))


@command.command("list")
@_common(_show)
def list_command(address: str | None, session_root: str | None) -> dict[str, Any]:
    """Show each head's role, term, log position and lag."""
    cluster = find_cluster(session_root, address)
    if not cluster.is_viewer:  # Heads relay a viewer's queries, and do not forward its connections.
        with suppress(_NotReplicated):
            return _report(_Heads(address, session_root))
    with _connect(cluster) as connection:
        return read_heads(connection)


@command.command("add")
@click.argument("head")
@_common(_show)
def add_command(head: str, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Add the waiting head at HEAD (HOST:PORT). Start it first: `ftray start --head --address ...`."""
    endpoint = _endpoint(head)
    return _add(_Heads(address, session_root), endpoint, "")


@command.command("replace")
@click.argument("old")
@click.argument("new")
@yes_option
@_common(_show)
def replace_command(old: str, new: str, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Replace OLD (HOST:PORT or a replica id prefix) with the head at NEW.

    Start NEW first (`ftray start --head --address ...`). It may have OLD's address. It catches up and becomes a voter
    before OLD is removed, so fault tolerance never drops.
    """
    endpoint = _endpoint(new)
    former = _name(old)
    heads = _Heads(address, session_root)
    confirm_on(heads.cluster, session_root, address, f"Replace the head {old} with {new}")
    return _add(heads, endpoint, former)


@command.command("remove")
@click.argument("head")
@yes_option
@_common(_show)
def remove_command(head: str, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Remove HEAD (HOST:PORT or a replica id prefix). If it is running, it continues as a plain node."""
    name = _name(head)
    heads = _Heads(address, session_root)
    confirm_on(heads.cluster, session_root, address, f"Remove the head {head}")
    return _remove(heads, name)


@command.command("transfer")
@click.argument("head", required=False, default="")
@_common(_show_transfer)
def transfer_command(head: str, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Transfer leadership to HEAD (HOST:PORT or a replica id prefix), or to any other head.

    HEAD must be a connected, up-to-date voter. The command returns when it leads. Requests wait meanwhile.
    """
    name = _name(head) if head else ""
    return _transfer(_Heads(address, session_root), name)


@command.command("backup")
@click.argument("file", type=click.Path(dir_okay=False, readable=False))
@_common(_show_backup)
def backup_command(file: str, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Write a consistent snapshot of the cluster's state to FILE, while it runs.

    It has the definitions of actors and placement groups, functions, packages, submitted jobs, and the state of
    detached durable actors. It has no objects, and nothing of what other actors hold in memory.
    """
    with _connect(find_cluster(session_root, address)) as connection:
        return back_up(connection, file, VERSION)


@command.command("restore")
@click.argument("file")
@click.option("--dry-run", is_flag=True, help="Show what would be started and stopped, and change nothing.")
@yes_option
@_common(_show_restore)
def restore_command(file: str, dry_run: bool, address: str | None, session_root: str | None) -> dict[str, Any]:
    """Restore the backup in FILE onto this or another running cluster.

    Its detached actors and placement groups start again unless they are running, durable ones with their state.
    Other actors with max_restarts=0 do not.
    Actors and placement groups that it does not know are STOPPED, after a backup of them has been written to
    your state folder. If the command is interrupted, run it again.
    """
    cluster = find_cluster(session_root, address)
    if not dry_run:
        effects = _effects_of_restore(cluster, file) if will_ask() else []
        confirm_on(cluster, session_root, address, f"Restore {click.format_filename(file)}", *effects)
    backups: list[str] = []

    def keep_backup(stopped: set[bytes]) -> None:
        try:
            path = new_backup_path(f"before-restore-{connection.cluster_id().hex()[:12]}")
            warn(*back_up(connection, path, VERSION, stopped)["warnings"])
        except (BackupError, OSError) as error:
            raise Failure(f"the restore has stopped, because it cannot back up what it would end: {error}") from None
        backups.append(path)
        show_backup(path, "To undo the restore")  # Now, since the restore may fail halfway.

    with _connect(cluster) as connection:
        return restore(connection, file, dry_run, keep_backup) | {"backups": backups}


def _effects_of_restore(cluster: ClusterAddress, file: str) -> list[str]:
    with _connect(cluster) as connection:
        plan = restore(connection, file, dry_run=True)
    stopped = [f"  {_described(row)}" for row in plan["stopped"]]
    more = [f"  and {len(stopped) - LISTED_MAX} more; --dry-run lists all"] if len(stopped) > LISTED_MAX else []
    warnings = [f"Warning: {each}" for each in plan["warnings"][:LISTED_MAX]]
    counts = f"This starts {len(plan['started'])} and stops {len(stopped)} actors and placement groups"
    return [counts + (". It stops:" if stopped else "."), *stopped[:LISTED_MAX], *more, *warnings]


@contextmanager
def _connect(cluster: ClusterAddress) -> Iterator[ClusterConnection]:
    with connect_to(cluster) as connection:
        try:
            yield connection
        except AuthenticationError:
            raise Failure("the heads do not accept the token", TOKEN_REMEDY) from None
        except GcsUnavailableError as error:
            raise Failure(str(error), "this command needs a majority of the heads", NOT_FOUND) from None


def _endpoint(text: str) -> str:
    try:
        (endpoint,) = addresses(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return endpoint


def _name(text: str) -> str:
    """Parses an endpoint; a replica id prefix is returned unchanged."""
    if not text.strip():
        raise click.BadParameter("the name of a head is empty")
    return _endpoint(text) if ":" in text else text


class _NotReplicated(Failure):
    """Nodes answer, and none of them is one of several heads."""


class _Heads:
    """A client for the heads of one cluster. Raises Failure."""

    def __init__(self, address: str | None, root: str | None) -> None:
        self.cluster = find_cluster(root, address)
        self.endpoints = [each for each in (*heads_in(address), *self.cluster.heads) if each.startswith("tcp:")]
        if not self.endpoints:
            raise Failure(
                "this node was started by ftray.init(): its cluster has one head, which is not replicated",
                "start a replicated cluster with `ftray start --head --heads`",
                NOT_FOUND,
            )
        self.failures: dict[str, str] = {}
        self._others: set[str] = set()
        """The failed endpoints at which a node answers that is no replicated head."""

    @cached_property
    def _tunnel(self) -> Tunnel:
        try:
            return Tunnel(self.endpoints, Keyring(self.cluster.token), tls_dir_of(self.cluster.session))
        except ClusterNotFoundError as error:
            raise Failure(str(error), exit_code=NOT_FOUND) from None

    def ask[A](self, head: str, query: NodeQuery[A]) -> A:
        """Queries the status at an address, or requests a change, with a longer timeout."""
        with self._tunnel.client(head, ASK_TIMEOUT_S if isinstance(query, GetHeadStatus) else CHANGE_TIMEOUT_S) as tool:
            return tool.ask(query)

    def statuses(self) -> dict[str, dict[str, Any]]:
        """The status of each head, by its advertised endpoint. Heads that others name are asked too."""
        found: dict[str, dict[str, Any]] = {}
        self.failures = {}
        self._others = set()
        todo = set(self.endpoints)
        asked: set[str] = set()
        while todo:
            asked |= todo
            with ThreadPoolExecutor(len(todo)) as pool:  # in parallel: a frozen head is slow to time out
                found |= {status["endpoint"]: status for status in pool.map(self._status, sorted(todo)) if status}
            todo = {
                endpoint
                for status in found.values()
                for endpoint in (*status["heads"], *(guest["endpoint"] for guest in status["guests"]))
            }.difference(found, asked)
        if not found:
            tried = "; ".join(f"{_short(endpoint)}: {why}" for endpoint, why in self.failures.items())
            if self._others:
                at = ",".join(map(_short, sorted(self._others)))
                raise _NotReplicated(
                    f"the node at {at} is not one of several heads: it is its cluster's only head, or not a head at "
                    "all",
                    "to add heads to a cluster that has only one, first start a new head: ftray start --head "
                    f"--address {at} --host HOST --port PORT",
                    NOT_FOUND,
                )
            remedy = (
                "check the address, or start each head again with its own --gcs-dir, which holds the acknowledged "
                "writes"
            )
            raise Failure(f"no replicated head answers ({tried})", remedy, NOT_FOUND)
        return found

    def _status(self, endpoint: str) -> dict[str, Any] | None:
        try:
            status = self.ask(endpoint, GetHeadStatus())
        except TlsError as error:
            raise Failure(str(error)) from None
        except AuthenticationError:
            raise Failure(f"the head at {_short(endpoint)} does not accept the token", TOKEN_REMEDY) from None
        except (OSError, FtrayError) as error:
            self.failures[endpoint] = getattr(error, "strerror", None) or str(error)
            if isinstance(error, ToolError):
                self._others.add(endpoint)
                self.failures[endpoint] = "the node at that address is not a replicated head"
            return None
        return status

    def advertised(self, name: str) -> str:
        """The endpoint of the head that an alias leads to. Any other name is returned as it is."""
        if ":" not in name or any(name in status["heads"] for status in self.statuses().values()):
            return name
        status = self._status(name)
        return name if status is None else str(status["endpoint"])

    def leader(self) -> str:
        found = self.statuses()
        leaders = [endpoint for endpoint, status in found.items() if status["role"] == "leader"]
        if leaders:  # a partitioned leader may briefly still claim leadership
            return max(leaders, key=lambda endpoint: int(found[endpoint]["term"]))
        why = next((status["why_no_leader"] for status in found.values() if status["why_no_leader"]), "")
        raise Failure(
            f"the cluster has no leader{': ' + why if why else ''}",
            "start the heads that do not answer; acknowledged writes are on their disks",
        )

    def request_change(self, query: AddHead | RemoveHead, has_begun: Callable[[list[dict[str, Any]]], bool]) -> None:
        """Has the leader commit a change's first step, and retries if leadership moves. Raises Failure.

        A try whose answer was lost may have taken effect, and the next is then refused. `has_begun` tells that from
        the members.
        """
        deadline = time.monotonic() + DONE_TIMEOUT_S
        leader = ""
        refused_at = dict[str, float]()
        while True:
            before, refused_at = refused_at, {}  # After an election, a new head needs time to find the leader again.
            try:
                leader = self.leader()
                self.ask(leader, query)
                return
            except ToolError as error:
                text = str(error)
                code = error.code
                wait = code in (Code.NOT_LEADER, Code.UNAVAILABLE)
                if has_begun(members_of(statuses := self.statuses())):
                    if are_members_committed(statuses):
                        return
                    text = UNCOMMITTED
                    wait = True
                elif code == NO_CANDIDATE and self._status(query.endpoint) is not None:
                    refused_at[leader] = before.get(leader, time.monotonic())
                    wait = time.monotonic() < refused_at[leader] + CANDIDATE_TIMEOUT_S
            except (OSError, FtrayError) as error:
                text = str(error)
                wait = True
            except Failure as failure:
                if time.monotonic() > deadline or failure.exit_code == NOT_FOUND:
                    raise
                text = failure.message
                wait = True
            if not wait or time.monotonic() > deadline:
                raise Failure(text)
            time.sleep(POLL_S)

    def until(self, done: Callable[[dict[str, dict[str, Any]]], bool], what: str) -> None:
        """Polls until `done` holds for the heads' statuses, and their members are committed. Raises Failure."""
        deadline = time.monotonic() + DONE_TIMEOUT_S
        while not (done(statuses := self.statuses()) and are_members_committed(statuses)):
            if time.monotonic() > deadline:
                raise Failure(
                    f"{what} within {DONE_TIMEOUT_S:g} s; the change is still in progress", "see `ftray heads list`"
                )
            time.sleep(POLL_S)


def _add(heads: _Heads, endpoint: str, replaces: str) -> dict[str, Any]:
    before = {each["replica"]: each["endpoint"] for each in members_of(heads.statuses())}

    def added(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [each for each in members if each["endpoint"] == endpoint and each["replica"] not in before]

    def done(statuses: dict[str, dict[str, Any]]) -> bool:
        members = members_of(statuses)
        return any(each["voter"] for each in added(members)) and (not replaces or len(members) <= len(before))

    heads.request_change(AddHead(endpoint, replaces), lambda members: bool(added(members)))
    heads.until(done, f"{_short(endpoint)} has not caught up")
    return _report(heads)


def _remove(heads: _Heads, name: str) -> dict[str, Any]:
    members = members_of(heads.statuses())
    found = [each for each in members if each["endpoint"] == name or each["replica"].startswith(name)]
    if len(found) != 1:
        known = ", ".join(_short(each["endpoint"]) for each in members)
        raise Failure(f"{_short(name)} matches {len(found) or 'none'} of the heads, which are {known}")
    replica = found[0]["replica"]

    def is_removed(members: list[dict[str, Any]]) -> bool:
        return all(each["replica"] != replica for each in members)

    heads.request_change(RemoveHead(replica), is_removed)
    heads.until(lambda statuses: is_removed(members_of(statuses)), f"{_short(name)} was not removed")
    return _report(heads)


def _transfer(heads: _Heads, name: str) -> dict[str, Any]:
    name = heads.advertised(name)
    former = heads.leader()
    try:
        answer = heads.ask(former, TransferLeadership(name))
    except ToolError as error:
        raise Failure(str(error), "see `ftray heads list`") from None
    except (OSError, ProtocolError) as error:
        raise Failure(
            f"the leader {_short(former)} did not report the outcome: {getattr(error, 'strerror', None) or error}",
            "see `ftray heads list` for the current leader",
        ) from None
    return {**_report(heads), "leader": answer["leader"], "former": former, "took_ms": answer["took_ms"]}


def _report(heads: _Heads) -> dict[str, Any]:
    statuses = heads.statuses()
    return heads_report(statuses, heads.failures)


def _described(row: dict[str, Any]) -> str:
    name = row["name"] or row["class_name"]
    short = short_object(row["id"]) if row["kind"] == "actor" else row["id"][:12]
    return f"{row['kind'].replace('_', ' ')} {short}" + (f" {name!r}" if name else "")


def _short(endpoint: str) -> str:
    return endpoint.removeprefix("tcp:")
