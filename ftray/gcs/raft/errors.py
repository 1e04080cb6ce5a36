"""Errors that stop a Raft replica or prevent its start.

Role: pure. Each message names the problem, the values that disagree, and the remedy.
"""

from __future__ import annotations

from ftray.gcs.state.errors import GcsError


class RaftError(GcsError):
    """A replica can't take part in its cluster."""


class MembershipMismatchError(RaftError):
    """The heads given at startup differ from the known membership."""


class ReplicaRefusedError(RaftError):
    """The peers reject this replica: its disk was swapped or emptied."""


class ReplicaRemovedError(RaftError):
    """This replica was removed from the cluster, so it stops."""


class DivergedError(RaftError):
    """A committed entry would have been overwritten, so the local state can't be trusted."""


class NewerCommandError(RaftError):
    """A committed command can't be read here: it was written by a newer version of ftray."""


class UnreadableSnapshotError(RaftError):
    """The leader has sent a snapshot that can't be read here: it was written by another version of ftray."""


class UnsupportedLibraryError(RaftError):
    """The installed pysyncobj is not one that this code knows."""
