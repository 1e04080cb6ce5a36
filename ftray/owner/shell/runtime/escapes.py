"""How the components report references that leave this process.

Role: leaf. `succession/worker/escapes.py` implements it, and has the rules. Methods run under the runtime's lock unless
noted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from ftray.base.wire.messages import PeerHello, Ref


class SuccessorHooks(Protocol):
    def on_named(self, object_ids: Collection[bytes], waits: bool) -> None:
        """A borrower registers for these objects or, with `waits`, asks for their values."""


class EscapeRecorder(Protocol):
    received: dict[bytes, bytes]
    """The values that replies have carried to this process, while it borrows them."""
    recorded: dict[bytes, int]
    """The objects that have records."""

    @property
    def rebuilding(self) -> bool:
        """This process replaces a crashed one, and does not know all its borrowers yet."""

    def carry(self, refs: Iterable[Ref], receiver: PeerHello) -> list[bytes]:
        """Adds small values to the references in a reply. Returns the owned objects that still have to `escape`."""

    def escape(self, object_ids: Iterable[bytes], on_held: Callable[[], None]) -> bool:
        """True if the owned ones among these objects would survive a crash now. Else `on_held` is called when they
        would."""

    def wait(self, object_ids: Collection[bytes]) -> None:
        """Like `escape`, and blocks. Not under the lock."""

    def on_borrowed(
        self, object_ids: Collection[bytes], borrower: bytes, outlives_job: bool, on_held: Callable[[], None]
    ) -> bool:
        """Like `escape`, for objects whose new borrower awaits its acknowledgement."""

    def before_reading(self, object_id: bytes, on_held: Callable[[], None]) -> bool:
        """Like `escape`, for a recorded object whose value is about to be sent to a borrower."""

    def delays_use(self, object_ids: Iterable[bytes]) -> bool:
        """Whether a successor would not yet know of a use of these values, which `Uses` has been told."""

    def before_use(self, object_ids: Iterable[bytes], on_held: Callable[[], None]) -> bool:
        """True unless that use is delayed. Else `on_held` is called when it may go on."""

    def wait_for_use(self, object_ids: Iterable[bytes], timeout_s: float | None) -> bool:
        """Like `before_use`, and blocks. False if the timeout passes first. Not under the lock."""

    def keep_arguments(self, actor_id: bytes, class_name: str, holds: Collection[bytes]) -> None:
        """Like `wait`, for the arguments of a detached actor."""

    def release_arguments(self, actor_id: bytes) -> None: ...

    def on_keepers_changed(self, object_ids: Iterable[bytes]) -> None:
        """Durable actors have begun or ceased to keep these objects."""

    def on_task_changed(self, task_id: bytes) -> None: ...

    def on_cancelled(self, task_id: bytes, error: object) -> None:
        """Records at once that the task's results are to fail with `error`, and that it must not run again."""

    def before_release(self, task_id: bytes, holds: Collection[bytes]) -> None:
        """A task has ended, and its arguments are about to be released. Keeps them while a successor would run it."""

    def discard(self) -> None:
        """This process exits, and needs no successor."""
